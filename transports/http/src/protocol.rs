//! The content of requests and responses. `docs/formats.md` describes it.

use std::fmt;
use std::io;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use hmac::{Hmac, KeyInit as _, Mac as _};
use kontiki::runtime::Runtime;
use sha2::Sha256;

pub(crate) type Id = [u8; 16];
type Proof = [u8; 32];

/// The secret that all servers share.
#[derive(Clone)]
pub(crate) struct Secret(Arc<[u8]>);

/// The key of a session. It depends on random numbers of both servers, so that recorded requests
/// are invalid in every other session.
#[derive(Clone)]
pub(crate) struct SessionKey(Hmac<Sha256>);

#[derive(Debug, PartialEq)]
pub(crate) enum Request {
    /// Opens a session. The client chooses the number.
    Open { nonce: Id, proof: Proof },
    /// Continues a session.
    Send { session: Id, part: Part, proof: Proof },
}

/// Data in one direction of a session.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Part {
    /// The number of the request in its session, from 1.
    pub(crate) number: u64,
    /// The sender will send no more data.
    pub(crate) is_last: bool,
    pub(crate) data: Bytes,
}

/// The sender of a [`Part`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Side {
    Client = 0,
    Server = 1,
}

impl Secret {
    pub(crate) fn new(secret: &[u8]) -> Self {
        Self(secret.into())
    }

    pub(crate) fn is_too_short(&self) -> bool {
        self.0.len() < MIN_SECRET_BYTES
    }

    /// Returns the request that opens a session.
    pub(crate) fn open(&self, nonce: Id) -> Bytes {
        let proof = self.hash(b"open", &[&nonce]).finalize().into_bytes();
        [&[OPEN][..], &nonce, &proof].concat().into()
    }

    pub(crate) fn is_valid_open(&self, nonce: Id, proof: Proof) -> bool {
        self.hash(b"open", &[&nonce]).verify_slice(&proof).is_ok()
    }

    /// Returns the response to a request that opens a session.
    pub(crate) fn opened(&self, nonce: Id, session: Id) -> Bytes {
        let proof = self.hash(b"opened", &[&nonce, &session]).finalize().into_bytes();
        [&session[..], &proof].concat().into()
    }

    /// Returns the session that the server has opened.
    pub(crate) fn check_opened(&self, nonce: Id, mut response: Bytes) -> io::Result<Id> {
        let session: Id = take(&mut response).ok_or_else(invalid)?;
        let proof: Proof = take(&mut response).ok_or_else(invalid)?;

        let hash = self.hash(b"opened", &[&nonce, &session]);
        hash.verify_slice(&proof).map_err(|_| invalid())?;
        Ok(session)
    }

    pub(crate) fn session_key(&self, nonce: Id, session: Id) -> SessionKey {
        let key = self.hash(b"session", &[&nonce, &session]).finalize().into_bytes();
        SessionKey(Hmac::new_from_slice(&key).expect("a key may have any length"))
    }

    fn hash(&self, purpose: &[u8], parts: &[&Id]) -> Hmac<Sha256> {
        let mut hash = Hmac::<Sha256>::new_from_slice(&self.0).expect("a key may have any length");
        hash.update(b"kontiki http ");
        hash.update(purpose);
        for part in parts {
            hash.update(*part);
        }
        hash
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl SessionKey {
    /// Returns a request that continues a session.
    pub(crate) fn request(&self, session: Id, part: &Part) -> Bytes {
        let mut bytes = BytesMut::with_capacity(REQUEST_HEAD_LEN + part.data.len());
        bytes.put_u8(SEND);
        bytes.put_slice(&session);
        self.write(Side::Client, part, &mut bytes);
        bytes.freeze()
    }

    pub(crate) fn response(&self, part: &Part) -> Bytes {
        let mut bytes = BytesMut::with_capacity(REQUEST_HEAD_LEN + part.data.len());
        self.write(Side::Server, part, &mut bytes);
        bytes.freeze()
    }

    /// Returns the data in the response to the request with this number.
    pub(crate) fn check_response(&self, number: u64, mut response: Bytes) -> io::Result<Part> {
        let (part, proof) = read_part(&mut response).ok_or_else(invalid)?;
        if part.number != number || !self.is_valid(Side::Server, &part, proof) {
            return Err(invalid());
        }
        Ok(part)
    }

    pub(crate) fn is_valid(&self, from: Side, part: &Part, proof: Proof) -> bool {
        self.hash(from, part).verify_slice(&proof).is_ok()
    }

    fn write(&self, from: Side, part: &Part, bytes: &mut BytesMut) {
        bytes.put_u64_le(part.number);
        bytes.put_u8(part.is_last.into());
        bytes.put_slice(&self.hash(from, part).finalize().into_bytes());
        bytes.put_slice(&part.data);
    }

    fn hash(&self, from: Side, part: &Part) -> Hmac<Sha256> {
        let mut hash = self.0.clone();
        hash.update(&[from as u8, part.is_last.into()]);
        hash.update(&part.number.to_le_bytes());
        hash.update(&part.data);
        hash
    }
}

impl Request {
    /// Returns `None` if the request is invalid.
    pub(crate) fn decode(mut bytes: Bytes) -> Option<Self> {
        match bytes.try_get_u8().ok()? {
            OPEN => {
                let nonce = take(&mut bytes)?;
                let proof = take(&mut bytes)?;
                bytes.is_empty().then_some(Self::Open { nonce, proof })
            }
            SEND => {
                let session = take(&mut bytes)?;
                let (part, proof) = read_part(&mut bytes)?;
                Some(Self::Send { session, part, proof })
            }
            _ => None,
        }
    }
}

/// Returns a new nonce or session id.
pub(crate) fn random_id(runtime: &dyn Runtime) -> Id {
    let high = u128::from(runtime.random());
    let low = u128::from(runtime.random());
    ((high << 64) | low).to_le_bytes()
}

fn read_part(bytes: &mut Bytes) -> Option<(Part, Proof)> {
    let number = bytes.try_get_u64_le().ok()?;
    let is_last = match bytes.try_get_u8().ok()? {
        0 => false,
        1 => true,
        _ => return None,
    };
    let proof = take(bytes)?;
    Some((Part { number, is_last, data: std::mem::take(bytes) }, proof))
}

fn take<const LEN: usize>(bytes: &mut Bytes) -> Option<[u8; LEN]> {
    let mut taken = [0; LEN];
    bytes.try_copy_to_slice(&mut taken).ok()?;
    Some(taken)
}

fn invalid() -> io::Error {
    let reason = "the response is not from a server that knows the secret";
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

const MIN_SECRET_BYTES: usize = 16;
const OPEN: u8 = 0;
const SEND: u8 = 1;
const REQUEST_HEAD_LEN: usize = 1 + 16 + 8 + 1 + 32;
/// The maximum length of the data in one request.
pub(crate) const MAX_DATA_BYTES: usize = 512 << 10;
pub(crate) const MAX_BODY_BYTES: usize = MAX_DATA_BYTES + REQUEST_HEAD_LEN;

#[cfg(test)]
mod tests {
    use super::*;

    /// A recorded request is invalid in another session, with another number, and as a response.
    #[test]
    fn each_part_is_valid_only_once() {
        let (secret, data) = (Secret::new(b"0123456789abcdef"), Bytes::from_static(b"data"));
        let key = secret.session_key([1; 16], [2; 16]);
        let part = Part { number: 1, is_last: false, data };
        let request = Request::decode(key.request([2; 16], &part));
        let Some(Request::Send { session, part: sent, proof }) = request else { panic!() };
        assert_eq!((session, &sent), ([2; 16], &part));
        assert!(key.is_valid(Side::Client, &part, proof));
        assert!(!key.is_valid(Side::Server, &part, proof));
        assert!(!secret.session_key([1; 16], [3; 16]).is_valid(Side::Client, &part, proof));
        assert!(!key.is_valid(Side::Client, &Part { number: 2, ..part.clone() }, proof));
        assert!(!key.is_valid(Side::Client, &Part { is_last: true, ..part }, proof));
    }

    #[test]
    fn server_proves_that_it_knows_the_secret() {
        let (secret, other) = (Secret::new(b"0123456789abcdef"), Secret::new(b"another secret.."));
        assert_eq!(secret.check_opened([1; 16], secret.opened([1; 16], [2; 16])).unwrap(), [2; 16]);
        assert!(secret.check_opened([1; 16], other.opened([1; 16], [2; 16])).is_err());
        assert!(secret.check_opened([3; 16], secret.opened([1; 16], [2; 16])).is_err());
        // The request itself is no valid response.
        assert!(secret.check_opened([1; 16], secret.open([1; 16]).slice(1..)).is_err());
    }
}
