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
        bytes.put_slice(&self.to.map_or([0; 16], NodeId::to_bytes));
        stream.write_all(&[&MAGIC[..], &frame(KIND_HELLO, &bytes)].concat()).await?;
        stream.flush().await
    }

    /// Reads a hello. Returns `Ok(Err(_))`, with the response, if there is no common version.
    pub(crate) async fn read(
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Result<Result<Self, HelloResponse>, FrameError> {
        let mut magic = [0; 8];
        stream.read_exact(&mut magic).await?;
        if magic != *MAGIC {
            return Err(io::Error::from(io::ErrorKind::InvalidData).into());
        }
        let (kind, bytes) = read_frame(stream, MAX_HELLO_BYTES).await?;
        if kind != KIND_HELLO || bytes.first() == Some(&0) {
            return Ok(Err(HelloResponse::WrongVersion));
        }
        let invalid = || io::Error::from(io::ErrorKind::InvalidData);
        Ok(Ok(Self::parse(bytes).ok_or_else(invalid)?))
    }

    fn parse(mut bytes: Bytes) -> Option<Self> {
        let version = bytes.try_get_u8().ok()?;
        let purpose = match bytes.try_get_u8().ok()? {
            0 => Purpose::Messages,
            1 => Purpose::Stream,
            _ => return None,
        };
        let cluster = ClusterId::from_bytes(id(&mut bytes)?);
        let group = GroupId(bytes.try_get_u64_le().ok()?);
        let from = NodeId::from_bytes(id(&mut bytes)?).ok()?;
        let to = match id(&mut bytes)? {
            [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0] => None,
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
            Self::Accepted { version } => bytes.put_slice(&[0, version]),
            Self::WrongCluster => bytes.put_u8(1),
            Self::WrongNode => bytes.put_u8(2),
            Self::WrongGroup => bytes.put_u8(3),
            Self::WrongVersion => bytes.put_u8(4),
            Self::Removed { version, removed } => {
                bytes.put_slice(&[if removed.by_autopilot { 7 } else { 5 }, version]);
                bytes.put_u64_le(removed.index);
            }
            Self::WrongName => bytes.put_u8(6),
        }
        stream.write_all(&frame(KIND_HELLO_RESPONSE, &bytes)).await?;
        stream.flush().await
    }

    pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> Result<Self, FrameError> {
        let (kind, bytes) = read_frame(stream, MAX_HELLO_BYTES).await?;
        match (kind, &bytes[..]) {
            (KIND_HELLO_RESPONSE, [0, version]) => Ok(Self::Accepted { version: *version }),
            (KIND_HELLO_RESPONSE, [1]) => Ok(Self::WrongCluster),
            (KIND_HELLO_RESPONSE, [2]) => Ok(Self::WrongNode),
            (KIND_HELLO_RESPONSE, [3]) => Ok(Self::WrongGroup),
            (KIND_HELLO_RESPONSE, [4]) => Ok(Self::WrongVersion),
            (KIND_HELLO_RESPONSE, [6]) => Ok(Self::WrongName),
            (KIND_HELLO_RESPONSE, [code @ (5 | 7), version, index @ ..]) => {
                let index = index.try_into().map_err(|_| io::ErrorKind::InvalidData);
                let index = u64::from_le_bytes(index.map_err(io::Error::from)?);
                Ok(Self::Removed { version: *version, removed: Removed::new(index, *code == 7) })
            }
            _ => Err(io::Error::from(io::ErrorKind::InvalidData).into()),
        }
    }
}

/// Encodes the result of receiving a stream.
pub(crate) fn encode_stream_result(stream_result: &Result<(), StreamRejected>) -> Bytes {
    let part;
    let (code, rest): (u8, &[u8]) = match stream_result {
        Ok(()) => (0, &[]),
        Err(StreamRejected::Busy) => (1, &[]),
        Err(StreamRejected::NotNeeded) => (2, &[]),
        Err(StreamRejected::Stopped) => (3, &[]),
        Err(StreamRejected::Failed(reason)) => (4, reason.as_bytes()),
        Err(StreamRejected::Partial(received)) => {
            part = [&received.bytes.to_le_bytes()[..], &received.digest].concat();
            (5, &part)
        }
        Err(_) => (4, b"rejected"),
    };
    let mut bytes = vec![code];
    bytes.extend(rest.iter().take(MAX_RESULT_TEXT));
    frame(KIND_RESULT, &bytes)
}

pub(crate) fn decode_stream_result(kind: u8, bytes: &[u8]) -> Option<Result<(), StreamRejected>> {
    let (code, rest) = bytes.split_first().filter(|_| kind == KIND_RESULT)?;
    Some(match code {
        0 => Ok(()),
        1 => Err(StreamRejected::Busy),
        2 => Err(StreamRejected::NotNeeded),
        3 => Err(StreamRejected::Stopped),
        5 => {
            let (bytes, digest) = rest.split_first_chunk()?;
            let (bytes, digest) = (u64::from_le_bytes(*bytes), digest.try_into().ok()?);
            Err(StreamRejected::Partial(ReceivedPart { bytes, digest }))
        }
        _ => Err(StreamRejected::Failed(String::from_utf8_lossy(rest).into_owned())),
    })
}

fn id(bytes: &mut Bytes) -> Option<[u8; 16]> {
    let mut id = [0; 16];
    bytes.try_copy_to_slice(&mut id).ok()?;
    Some(id)
}

const MAGIC: &[u8; 8] = b"kontiki\n";
/// The newest version of the protocol that this release supports. The oldest is 1.
pub(crate) const VERSION: u8 = 3;
pub(crate) const MAX_HELLO_BYTES: u64 = 256;
pub(crate) const MAX_RESULT_TEXT: usize = 1_024;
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
