//! The handshake at the start of a connection, and the result at the end of a stream.

use std::io;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use kontiki::transport::frame::{FrameError, frame, read_frame};
use kontiki::transport::{Local, Peer, ReceivedPart, StreamRejected};
use kontiki::{ClusterId, GroupId, NodeId, Removed};

use crate::stats::Rejection;

/// The first message of the connecting server.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Hello {
    /// The newest version of the protocol that the connecting server supports.
    pub(crate) version: u8,
    pub(crate) purpose: Purpose,
    pub(crate) cluster: ClusterId,
    pub(crate) group: GroupId,
    pub(crate) from: NodeId,
    pub(crate) to: Option<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Purpose {
    Messages = 0,
    Stream = 1,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum HelloResponse {
    /// Both servers use this version from now on.
    Accepted {
        version: u8,
    },
    WrongCluster,
    WrongNode,
    WrongGroup,
    WrongVersion,
    /// The certificate belongs to another server than the handshake names.
    WrongName,
    /// Accepted, but the cluster has removed the connecting server.
    Removed {
        version: u8,
        removed: Removed,
    },
}

impl Hello {
    pub(crate) fn new(local: &Local, peer: &Peer, purpose: Purpose) -> Self {
        let Local { cluster, group, node } = *local;
        // Without an id, the peer may be an unknown host, which must not learn the cluster's id.
        let cluster = if peer.id.is_some() { cluster } else { ClusterId::NIL };
        Self { version: VERSION, purpose, cluster, group, from: node, to: peer.id }
    }

    /// Returns the newest version that both servers support.
    pub(crate) fn common_version(&self) -> u8 {
        self.version.min(VERSION)
    }

    pub(crate) async fn write(&self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        bytes.put_u8(self.version);
        bytes.put_u8(self.purpose as u8);
        bytes.put_slice(&self.cluster.to_bytes());
        bytes.put_u64_le(self.group.0);
        bytes.put_slice(&self.from.to_bytes());
        bytes.put_slice(&self.to.map_or(NO_NODE, NodeId::to_bytes));

        let encoded = [&MAGIC[..], &frame(KIND_HELLO, &bytes)].concat();
        stream.write_all(&encoded).await?;
        stream.flush().await
    }

    /// Reads a hello. Returns `Ok(Err(_))`, with the response, if the frame names no version.
    pub(crate) async fn read(
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Result<Result<Self, HelloResponse>, FrameError> {
        let mut magic = [0; 8];
        stream.read_exact(&mut magic).await?;
        if magic != *MAGIC {
            return Err(invalid_data());
        }

        let (kind, bytes) = read_frame(stream, MAX_HELLO_BYTES).await?;
        let version = bytes.first().copied();
        if kind != KIND_HELLO || version == Some(0) {
            return Ok(Err(HelloResponse::WrongVersion));
        }

        let hello = Self::parse(bytes).ok_or_else(invalid_data)?;
        Ok(Ok(hello))
    }

    fn parse(mut bytes: Bytes) -> Option<Self> {
        let version = bytes.try_get_u8().ok()?;
        let purpose = match bytes.try_get_u8().ok()? {
            0 => Purpose::Messages,
            1 => Purpose::Stream,
            _ => return None,
        };
        let cluster = ClusterId::from_bytes(take_id(&mut bytes)?);
        let group = GroupId(bytes.try_get_u64_le().ok()?);
        let from = NodeId::from_bytes(take_id(&mut bytes)?).ok()?;
        let to = match take_id(&mut bytes)? {
            NO_NODE => None,
            id => Some(NodeId::from_bytes(id).ok()?),
        };

        // Later versions may add fields at the end.
        let is_complete = bytes.is_empty() || version > VERSION;
        is_complete.then_some(Self { version, purpose, cluster, group, from, to })
    }
}

impl HelloResponse {
    /// Returns the reason for which a rejection is counted. `None` if the response is positive.
    pub(crate) fn rejection(self) -> Option<Rejection> {
        match self {
            Self::Accepted { .. } | Self::Removed { .. } => None,
            Self::WrongCluster => Some(Rejection::WrongCluster),
            Self::WrongName => Some(Rejection::WrongName),
            Self::WrongNode => Some(Rejection::WrongNode),
            Self::WrongGroup => Some(Rejection::WrongGroup),
            Self::WrongVersion => Some(Rejection::WrongVersion),
        }
    }

    pub(crate) async fn write(self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        match self {
            Self::Accepted { version } => bytes.put_slice(&[HELLO_ACCEPTED, version]),
            Self::WrongCluster => bytes.put_u8(HELLO_WRONG_CLUSTER),
            Self::WrongNode => bytes.put_u8(HELLO_WRONG_NODE),
            Self::WrongGroup => bytes.put_u8(HELLO_WRONG_GROUP),
            Self::WrongVersion => bytes.put_u8(HELLO_WRONG_VERSION),
            Self::Removed { version, removed } => {
                let code =
                    if removed.by_autopilot { HELLO_REMOVED_BY_AUTOPILOT } else { HELLO_REMOVED };
                bytes.put_slice(&[code, version]);
                bytes.put_u64_le(removed.index);
            }
            Self::WrongName => bytes.put_u8(HELLO_WRONG_NAME),
        }

        stream.write_all(&frame(KIND_HELLO_RESPONSE, &bytes)).await?;
        stream.flush().await
    }

    pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> Result<Self, FrameError> {
        let (kind, bytes) = read_frame(stream, MAX_HELLO_BYTES).await?;
        if kind != KIND_HELLO_RESPONSE {
            return Err(invalid_data());
        }

        match &bytes[..] {
            [HELLO_ACCEPTED, version] => Ok(Self::Accepted { version: *version }),
            [HELLO_WRONG_CLUSTER] => Ok(Self::WrongCluster),
            [HELLO_WRONG_NODE] => Ok(Self::WrongNode),
            [HELLO_WRONG_GROUP] => Ok(Self::WrongGroup),
            [HELLO_WRONG_VERSION] => Ok(Self::WrongVersion),
            [HELLO_WRONG_NAME] => Ok(Self::WrongName),
            [code @ (HELLO_REMOVED | HELLO_REMOVED_BY_AUTOPILOT), version, index @ ..] => {
                let index = u64::from_le_bytes(index.try_into().map_err(|_| invalid_data())?);
                let by_autopilot = *code == HELLO_REMOVED_BY_AUTOPILOT;
                Ok(Self::Removed { version: *version, removed: Removed::new(index, by_autopilot) })
            }
            _ => Err(invalid_data()),
        }
    }
}

/// Encodes the result of receiving a stream.
pub(crate) fn encode_stream_result(stream_result: &Result<(), StreamRejected>) -> Bytes {
    let part;
    let (code, rest): (u8, &[u8]) = match stream_result {
        Ok(()) => (RESULT_OK, &[]),
        Err(StreamRejected::Busy) => (RESULT_BUSY, &[]),
        Err(StreamRejected::NotNeeded) => (RESULT_NOT_NEEDED, &[]),
        Err(StreamRejected::Stopped) => (RESULT_STOPPED, &[]),
        Err(StreamRejected::Failed(reason)) => (RESULT_FAILED, reason.as_bytes()),
        Err(StreamRejected::Partial(received)) => {
            part = [&received.bytes.to_le_bytes()[..], &received.digest].concat();
            (RESULT_PARTIAL, &part)
        }
        Err(_) => (RESULT_FAILED, b"rejected"),
    };

    let mut bytes = vec![code];
    bytes.extend(rest.iter().take(MAX_RESULT_TEXT));
    frame(KIND_RESULT, &bytes)
}

/// Decodes the result of receiving a stream. Returns `None` if the frame is invalid.
pub(crate) fn decode_stream_result(kind: u8, bytes: &[u8]) -> Option<Result<(), StreamRejected>> {
    if kind != KIND_RESULT {
        return None;
    }

    let (&code, rest) = bytes.split_first()?;
    Some(match code {
        RESULT_OK => Ok(()),
        RESULT_BUSY => Err(StreamRejected::Busy),
        RESULT_NOT_NEEDED => Err(StreamRejected::NotNeeded),
        RESULT_STOPPED => Err(StreamRejected::Stopped),
        RESULT_PARTIAL => {
            let (len, digest) = rest.split_first_chunk()?;
            let received =
                ReceivedPart { bytes: u64::from_le_bytes(*len), digest: digest.try_into().ok()? };
            Err(StreamRejected::Partial(received))
        }
        // An unknown code counts as `RESULT_FAILED`.
        _ => Err(StreamRejected::Failed(String::from_utf8_lossy(rest).into_owned())),
    })
}

fn invalid_data() -> FrameError {
    io::Error::from(io::ErrorKind::InvalidData).into()
}

fn take_id(bytes: &mut Bytes) -> Option<[u8; 16]> {
    let mut id = [0; 16];
    bytes.try_copy_to_slice(&mut id).ok()?;
    Some(id)
}

const MAGIC: &[u8; 8] = b"kontiki\n";
/// The newest version of the protocol that this release supports.
pub(crate) const VERSION: u8 = 3;
/// The oldest version of the protocol that this release supports.
pub(crate) const MIN_VERSION: u8 = 3;
/// Tells the operator what to do about a peer whose version is below [`MIN_VERSION`].
pub(crate) const PEER_TOO_OLD: &str = "the peer runs a release of kontiki that is too old; \
    upgrade that server to 0.1.5 first, or stop all servers and upgrade them together";
pub(crate) const MAX_HELLO_BYTES: u64 = 256;
const MAX_RESULT_TEXT: usize = 1_024;
/// The maximum length of the result of a stream: its code and its text.
pub(crate) const MAX_RESULT_BYTES: u64 = 1 + MAX_RESULT_TEXT as u64;
/// Stands for the receiver of a hello if its id is unknown.
const NO_NODE: [u8; 16] = [0; 16];

// The kinds of frames.
const KIND_HELLO: u8 = 1;
const KIND_HELLO_RESPONSE: u8 = 2;
pub(crate) const KIND_MESSAGE: u8 = 3;
pub(crate) const KIND_CHUNK: u8 = 4;
pub(crate) const KIND_END: u8 = 5;
const KIND_RESULT: u8 = 6;
pub(crate) const KIND_PING: u8 = 7;
pub(crate) const KIND_PONG: u8 = 8;
pub(crate) const KIND_LIST: u8 = 9;
pub(crate) const KIND_PROGRESS: u8 = 10;

// The first byte of the response to a hello.
const HELLO_ACCEPTED: u8 = 0;
const HELLO_WRONG_CLUSTER: u8 = 1;
const HELLO_WRONG_NODE: u8 = 2;
const HELLO_WRONG_GROUP: u8 = 3;
const HELLO_WRONG_VERSION: u8 = 4;
const HELLO_REMOVED: u8 = 5;
const HELLO_WRONG_NAME: u8 = 6;
const HELLO_REMOVED_BY_AUTOPILOT: u8 = 7;

// The first byte of the result of a stream.
const RESULT_OK: u8 = 0;
const RESULT_BUSY: u8 = 1;
const RESULT_NOT_NEEDED: u8 = 2;
const RESULT_STOPPED: u8 = 3;
const RESULT_FAILED: u8 = 4;
const RESULT_PARTIAL: u8 = 5;
