//! Sessions of the TCP transport, compared with an independent model of the protocol.
//!
//! The transport delivers every message that follows a valid handshake, and no other. A dialing
//! transport sends nothing after its hello until the peer has accepted it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::runtime::{BoxStream, ByteReader, Net as _, Runtime as _};
use kontiki::transport::frame::{FRAME_HEAD_LEN, frame};
use kontiki::transport::{
    Admission, Inbox, Local, Message, Peer, StreamRejected, Transport as _, TransportError,
};
use kontiki::{ClusterId, GroupId, NodeId, Removed};
use kontiki_transport_tcp::{TcpConfig, TcpTransport};

use crate::input::Input;
use crate::stub::lock;
use crate::{Target, meter};

pub(crate) const TARGET: Target = Target { name: "handshake", run, seeds, words: &[b"kontiki\n"] };

fn run(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    meter::within(MAX_MEMORY, || match input.below(4) {
        3 => dialer(&mut input),
        _ => listener(&mut input),
    });
}

/// Records the delivered messages.
struct RecordingInbox {
    local: Local,
    messages: Mutex<Vec<Bytes>>,
    streams: Mutex<Vec<(Bytes, Vec<u8>)>>,
}

impl RecordingInbox {
    fn new() -> Arc<Self> {
        let local = Local { cluster: cluster(1), group: GroupId(0), node: LOCAL_ID.into() };
        Arc::new(Self { local, messages: Mutex::default(), streams: Mutex::default() })
    }
}

#[async_trait]
impl Inbox for RecordingInbox {
    fn local(&self) -> Local {
        self.local.clone()
    }

    fn deliver(&self, message: Message) {
        lock(&self.messages).push(message.encode().into_bytes());
    }

    fn unreachable(&self, _: NodeId) {}

    async fn receive_stream(
        &self,
        head: Message,
        mut body: ByteReader,
    ) -> Result<(), StreamRejected> {
        let mut all = Vec::new();
        let read = body.read_to_end(&mut all).await;
        read.map_err(|error| StreamRejected::Failed(error.to_string()))?;
        lock(&self.streams).push((head.encode().into_bytes(), all));
        Ok(())
    }

    fn accepts(&self, cluster: ClusterId, _: NodeId) -> Admission {
        match cluster == self.local.cluster || cluster.is_nil() {
            true => Admission::Accepted,
            false => Admission::Rejected,
        }
    }

    fn removed(&self, _: NodeId, _: Removed) {}

    fn gone(&self, _: NodeId) {}

    fn out_of_descriptors(&self) {}

    fn is_name_of(&self, _: NodeId, _: &str) -> bool {
        true
    }
}

/// Connects peers that send arbitrary bytes to the transport.
fn listener(input: &mut Input<'_>) {
    let sim = Sim::new(1);
    let inbox = RecordingInbox::new();
    let scripts: Vec<Vec<u8>> = (0..1 + input.below(3)).map(|_| script(input)).collect();
    let silent = input.rarely(4);
    let (process, client) = (sim.process(1), sim.process(2));
    let (attached, sent) = (inbox.clone(), scripts.clone());
    let outcome = sim.run_until(LIMIT, async move {
        let transport = bind(&process).await;
        transport.attach(attached);
        let mut responses = Vec::new();
        let sessions = sent.into_iter().map(|script| exchange(&client, script, silent));
        for response in futures::future::join_all(sessions).await {
            responses.push(response);
        }
        (responses, transport.stats().counters)
    });
    let (responses, stats) =
        outcome.unwrap_or_else(|error| panic!("a session does not end: {error}"));
    let mut expected = Outcome::default();
    for (script, response) in scripts.iter().zip(responses) {
        let (expected_codes, idle) = expected.session(script);
        // The transport keeps a connection open that may still carry messages.
        let response = codes(&response);
        assert!(
            response == expected_codes || silent && idle,
            "the response is {response:?}, not {expected_codes:?}"
        );
    }
    let mut messages = lock(&inbox.messages).clone();
    let mut streams = lock(&inbox.streams).clone();
    for list in [&mut messages, &mut expected.messages] {
        list.sort();
    }
    for list in [&mut streams, &mut expected.streams] {
        list.sort();
    }
    assert_eq!(messages, expected.messages);
    if !silent {
        assert_eq!(streams, expected.streams);
        let rejected =
            stats.wrong_cluster + stats.wrong_node + stats.wrong_group + stats.wrong_version;
        let counted = (stats.bad_handshakes, rejected, stats.forged_messages);
        assert_eq!(counted, (expected.bad, expected.rejected, expected.forged));
    }
}

/// Sends a whole script and returns the response. With `silent`, the connection stays open and the
/// client waits.
async fn exchange(client: &Arc<SimProcess>, script: Vec<u8>, silent: bool) -> Vec<u8> {
    let mut stream = client.dial(ADDRESS).await.expect("the transport listens");
    for part in script.chunks(PART_BYTES) {
        // The other side may have closed the connection.
        if stream.write_all(part).await.is_err() {
            break;
        }
    }
    if !silent {
        // The other side may have closed the connection.
        let _ = stream.close().await;
    }
    let mut response = Vec::new();
    let end = client.now() + Duration::from_secs(30);
    let reading = Box::pin(stream.read_to_end(&mut response));
    // A read error also ends the session.
    let _ = futures::future::select(reading, client.timer(end)).await;
    response
}

/// The expected results of the sessions.
#[derive(Debug, Default)]
struct Outcome {
    messages: Vec<Bytes>,
    streams: Vec<(Bytes, Vec<u8>)>,
    bad: u64,
    rejected: u64,
    forged: u64,
}

impl Outcome {
    /// Returns the expected response to a client that sends `script` and disconnects, and whether
    /// the transport would read more from it.
    fn session(&mut self, script: &[u8]) -> (Vec<u8>, bool) {
        let mut rest = Frames { rest: script, ended: false };
        let Some((from, group, purpose)) = self.read_hello(&mut rest) else {
            return (Vec::new(), false);
        };
        let purpose = match purpose {
            Ok(purpose) => purpose,
            Err(rejected) => {
                self.rejected += 1;
                return (vec![rejected], false);
            }
        };
        let mut expected_codes = vec![0];
        let mut is_valid = |payload: &Bytes| {
            let is_short = payload.len() <= MAX_MESSAGE_BYTES;
            let Some(message) = Message::decode(payload.clone()).ok().filter(|_| is_short) else {
                return false;
            };
            let own = message.from().to_bytes() == from && message.group().0 == group;
            self.forged += u64::from(!own);
            own
        };
        let max_bytes = MAX_MESSAGE_BYTES.max(MAX_LIST_BYTES);
        let head = loop {
            let payloads = match rest.next(max_bytes) {
                // A stream begins with one message.
                first if purpose == 1 => break first.filter(|first| first.0 == 3),
                Some((3, payload)) => vec![Some(payload)],
                // A ping.
                Some((7, _)) => Vec::new(),
                Some((9, list)) => split_list(list),
                _ => vec![None],
            };
            for payload in payloads {
                match payload.filter(&mut is_valid) {
                    Some(payload) => self.messages.push(payload),
                    None => return (expected_codes, rest.ended),
                }
            }
        };
        let head = head.map(|(_, head)| head).filter(is_valid);
        let Some(head) = head else { return (expected_codes, false) };
        let mut body = Vec::new();
        let result = loop {
            match rest.next(MAX_CHUNK_BYTES) {
                Some((4, chunk)) => body.extend_from_slice(&chunk),
                Some((5, _)) => break 0,
                _ => break 4,
            }
        };
        if result == 0 {
            self.streams.push((head, body));
        }
        expected_codes.push(result);
        (expected_codes, rest.ended)
    }

    /// Returns the client and the purpose of its connection, or the reason to reject it. Returns
    /// `None` if the hello is invalid.
    fn read_hello(&mut self, rest: &mut Frames<'_>) -> Option<([u8; 16], u64, Result<u8, u8>)> {
        // A connection without data only tests that the machine responds.
        if rest.rest.is_empty() {
            return None;
        }

        self.bad += 1;
        rest.rest = rest.rest.strip_prefix(b"kontiki\n")?;
        let (kind, hello) = rest.next(256)?;
        if kind != 1 || hello.first() == Some(&0) {
            self.bad -= 1;
            return Some(([0; 16], 0, Err(4)));
        }
        let len = 2 + 16 + 8 + 16 + 16;
        // Later versions may add fields.
        if hello.len() < len || hello.len() > len && hello[0] <= VERSION || hello[1] > 1 {
            return None;
        }
        let id = |at: usize| -> [u8; 16] { std::array::from_fn(|n| hello[at + n]) };
        let (cluster_id, from, wanted) = (id(2), id(26), id(42));
        let group = u64::from_le_bytes(std::array::from_fn(|n| hello[18 + n]));
        let is_zero = |id: [u8; 16]| id[..8] == [0; 8];
        if is_zero(from) || is_zero(wanted) && wanted != [0; 16] {
            return None;
        }
        self.bad -= 1;
        let local = NodeId::from(LOCAL_ID).to_bytes();
        let rejected = if hello[0] < VERSION {
            4
        } else if group != 0 {
            3
        } else if from == local || wanted != local && wanted != [0; 16] {
            2
        } else if cluster_id != cluster(1).to_bytes() && cluster_id != [0; 16] {
            1
        } else {
            return Some((from, group, Ok(hello[1])));
        };
        Some((from, group, Err(rejected)))
    }
}

/// Returns the messages of a list, and `None` for an incomplete one at its end.
fn split_list(mut list: Bytes) -> Vec<Option<Bytes>> {
    let mut messages = Vec::new();
    while !list.is_empty() {
        let end = list.first_chunk().map(|len| 2 + usize::from(u16::from_le_bytes(*len)));
        let end = end.filter(|end| *end <= list.len());
        messages.push(end.map(|end| list.slice(2..end)));
        list = list.slice(end.unwrap_or(list.len())..);
    }
    messages
}

/// Returns a list of two equal messages.
fn list(message: &[u8]) -> Vec<u8> {
    let len = u16::try_from(message.len()).unwrap_or(u16::MAX);
    [&len.to_le_bytes(), message].concat().repeat(2)
}

/// Returns the codes in a response: the reply to the handshake and the result of the stream.
fn codes(response: &[u8]) -> Vec<u8> {
    let mut rest = Frames { rest: response, ended: false };
    let mut codes = Vec::new();
    for kind in [2, 6] {
        let is_pong = |frame: &(u8, Bytes)| matches!(frame.0, 8 | 10);
        let next = std::iter::from_fn(|| rest.next(2_000)).find(|frame| !is_pong(frame));
        let Some((found, payload)) = next else { break };
        assert_eq!((found, payload.is_empty()), (kind, false), "{response:?}");
        codes.push(payload[0]);
    }
    assert!(rest.rest.is_empty(), "unexpected data after the response: {response:?}");
    codes
}

/// The frames of a script.
struct Frames<'a> {
    rest: &'a [u8],
    /// `true` if the input is incomplete, rather than invalid.
    ended: bool,
}

impl Frames<'_> {
    fn next(&mut self, max_bytes: usize) -> Option<(u8, Bytes)> {
        let field = |at: usize| self.rest.get(at..at + 4).map(|f| [f[0], f[1], f[2], f[3]]);
        self.ended = self.rest.len() < FRAME_HEAD_LEN;
        if self.ended {
            return None;
        }
        let len = u32::from_le_bytes(field(0)?) as usize;
        let (checksum, kind) = (u32::from_le_bytes(field(4)?), self.rest[8]);
        let is_damaged = crc32c::crc32c(&self.rest[..9]) != u32::from_le_bytes(field(9)?);
        if is_damaged || len > max_bytes {
            return None;
        }
        let Some(payload) = self.rest.get(FRAME_HEAD_LEN..FRAME_HEAD_LEN + len) else {
            self.ended = true;
            return None;
        };
        if crc32c::crc32c_append(crc32c::crc32c(&[kind]), payload) != checksum {
            return None;
        }
        self.rest = &self.rest[FRAME_HEAD_LEN + len..];
        Some((kind, Bytes::copy_from_slice(payload)))
    }
}

/// Returns the bytes that a connecting client sends. Most of them are valid.
fn script(input: &mut Input<'_>) -> Vec<u8> {
    let mut script = Vec::new();
    match input.below(16) {
        15 => script.extend_from_slice(input.bytes(40)),
        14 => script.extend_from_slice(b"kontiki\r"),
        _ => script.extend_from_slice(b"kontiki\n"),
    }
    let from = input.pick(&[2, 2, 2, 2, 3, LOCAL_ID, 0]);
    script.extend(hello(input, from));
    for _ in 0..input.below(6) {
        let part = match input.below(8) {
            0 | 1 => frame(3, &message(input, from)),
            2 => frame(9, &list(&message(input, from))),
            3 => frame(4, input.bytes(64)),
            4 => frame(5, &[]),
            5 => frame(input.byte() % 10, input.bytes(32)),
            6 => Bytes::copy_from_slice(input.bytes(32)),
            _ => frame(4, &vec![7; input.pick(&[0, 1, MAX_CHUNK_BYTES, MAX_CHUNK_BYTES + 1])]),
        };
        script.extend_from_slice(&part);
    }
    damage(&mut script, input);
    script
}

fn damage(script: &mut Vec<u8>, input: &mut Input<'_>) {
    match input.below(12) {
        11 => script.truncate(input.number() as usize % (script.len() + 1)),
        10 => {
            let at = input.number() as usize % script.len().max(1);
            script.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << input.below(8));
        }
        _ => {}
    }
}

fn hello(input: &mut Input<'_>, from: u64) -> Vec<u8> {
    let version = if from == 3 { VERSION - 1 } else { VERSION };
    let mut hello = vec![if input.rarely(16) { input.byte() } else { version }];
    hello.push(input.pick(&[0, 0, 0, 1, 1, 1, 2]));
    hello.extend(match input.below(8) {
        6 => [0; 16],
        7 => cluster(2).to_bytes(),
        _ => cluster(1).to_bytes(),
    });
    hello.extend(u64::from(input.rarely(8)).to_le_bytes());
    hello.extend(crate::wire::id(from));
    let mut wanted = crate::wire::id(input.pick(&[LOCAL_ID, LOCAL_ID, LOCAL_ID, 0, 3]));
    wanted[15] = u8::from(input.rarely(16));
    hello.extend(wanted);
    match input.below(16) {
        15 => hello.push(0),
        14 => hello.truncate(input.below(hello.len())),
        13 => hello.resize(300, 0),
        _ => {}
    }
    frame(if input.rarely(16) { input.byte() } else { 1 }, &hello).to_vec()
}

fn message(input: &mut Input<'_>, from: u64) -> Vec<u8> {
    let from = if input.rarely(8) { 9 } else { from };
    let mut envelope = crate::wire::Envelope { version: 1, ..Default::default() };
    (envelope.from, envelope.to) = (crate::wire::id(from), crate::wire::id(LOCAL_ID));
    envelope.group = u64::from(input.rarely(16));
    let payload = input.bytes(32);
    let mut body = Vec::new();
    crate::wire::put(&mut body, payload);
    envelope.body = crate::wire::Body::Other(input.pick(&[3, 3, 3, 4]), body);
    envelope.encode()
}

/// Connects the transport to a peer that sends an arbitrary response.
fn dialer(input: &mut Input<'_>) {
    let sim = Sim::new(1);
    let stream = input.flag();
    let sends = input.below(4);
    let response = response(input);
    let closes = input.flag();
    let (local, other) = (sim.process(1), sim.process(2));
    let script = response.clone();
    let outcome = sim.run_until(LIMIT, async move {
        let received = Arc::new(Mutex::new(Vec::new()));
        let mut listener = other.listen("other:1").await.expect("the address is free");
        let (recorded, listening) = (Arc::clone(&received), Arc::clone(&other));
        other.spawn(Box::pin(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let recorded = Arc::clone(&recorded);
                let script = script.clone();
                listening.spawn(Box::pin(async move {
                    let all = respond_to_all(stream, &script, closes).await;
                    lock(&recorded).push(all);
                }));
            }
        }));
        let transport = bind(&local).await;
        transport.attach(RecordingInbox::new());
        let peer = Peer { id: Some(2.into()), address: "other:1".to_owned() };
        for _ in 0..sends {
            // The transport may drop the message.
            let _ = transport.send(&peer, probe());
        }
        let body: ByteReader = Box::pin(futures::io::Cursor::new(vec![7_u8; 100_000]));
        let result = match stream {
            true => Some(transport.send_stream(&peer, probe(), body).await),
            false => None,
        };
        local.timer(local.now() + Duration::from_secs(5)).await;
        transport.detach(GroupId(0)).await;
        other.timer(other.now() + Duration::from_secs(1)).await;
        let received = lock(&received).clone();
        (result, received)
    });
    let (result, received) =
        outcome.unwrap_or_else(|error| panic!("an outgoing connection does not end: {error}"));
    let mut frames = Frames { rest: &response, ended: false };
    let welcome =
        matches!(frames.next(256), Some((2, welcome)) if matches!(welcome[..], [0, VERSION]));
    for all in &received {
        let mut rest = Frames { rest: all.strip_prefix(b"kontiki\n").unwrap_or(b""), ended: false };
        assert!(matches!(rest.next(256), Some((1, hello)) if hello.len() == 58), "{all:?}");
        assert_eq!(all[8 + FRAME_HEAD_LEN], VERSION, "the model has another protocol version");
        assert!(
            welcome || rest.rest.is_empty(),
            "the transport sent data to a peer that had not accepted it"
        );
    }
    let accepted =
        welcome && matches!(frames.next(1_025), Some((6, result)) if result.first() == Some(&0));
    if let Some(result) = result {
        assert_eq!(result.is_ok(), accepted, "{result:?}");
        let rejected = matches!(result, Err(TransportError::Rejected(_)));
        assert!(welcome || !rejected, "the peer sent a result without accepting the connection");
    }
}

/// Sends the whole script at once and reads until the connection ends.
async fn respond_to_all(mut stream: BoxStream, script: &[u8], closes: bool) -> Vec<u8> {
    // The other side may close the connection at any time.
    let _ = stream.write_all(script).await;
    if closes {
        let _ = stream.close().await;
    }
    let mut received = Vec::new();
    let _ = stream.read_to_end(&mut received).await;
    received
}

fn response(input: &mut Input<'_>) -> Vec<u8> {
    let mut response = Vec::new();
    match input.below(8) {
        7 => response.extend_from_slice(input.bytes(32)),
        6 => response.extend_from_slice(&frame(input.byte() % 8, input.bytes(4))),
        5 => {
            response.extend_from_slice(&frame(2, &[input.byte() % 6, input.byte() % (VERSION + 2)]))
        }
        _ => response.extend_from_slice(&frame(2, &[0, VERSION])),
    }
    for _ in 0..input.below(3) {
        let part = match input.below(4) {
            0 | 1 => frame(6, &[&[input.byte() % 6], input.bytes(16)].concat()),
            2 => frame(input.byte() % 8, input.bytes(16)),
            _ => Bytes::copy_from_slice(input.bytes(16)),
        };
        response.extend_from_slice(&part);
    }
    damage(&mut response, input);
    response
}

fn probe() -> Message {
    let payload = Bytes::from_static(b"payload");
    Message::probe(cluster(1), GroupId(0), LOCAL_ID.into(), 2.into(), payload)
}

async fn bind(process: &Arc<SimProcess>) -> Arc<TcpTransport> {
    let mut config = TcpConfig::default();
    config.max_message_bytes = MAX_MESSAGE_BYTES as u64;
    // A stalled stream fails before its connection is closed.
    config.unidentified_timeout = LIMIT;
    let bound = TcpTransport::bind(process.clone(), process.clone(), ADDRESS, config).await;
    bound.expect("the address is free")
}

fn cluster(number: u64) -> ClusterId {
    ClusterId::from_random(number, number)
}

fn seeds() -> Vec<Vec<u8>> {
    crate::corpus::choices(&[], 40, 150)
}

/// The only supported version of the protocol.
const VERSION: u8 = 3;
const LOCAL_ID: u64 = 1;
const ADDRESS: &str = "local:1";
const MAX_MESSAGE_BYTES: usize = 4_096;
const MAX_LIST_BYTES: usize = 64 << 10;
const MAX_CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of bytes in one write.
const PART_BYTES: usize = 1_000;
const LIMIT: Duration = Duration::from_secs(300);
const MAX_MEMORY: usize = 8 << 20;
