//! The first bytes of a call, in which both ends prove that they know the secret.
//!
//! Each proof covers a new nonce of the other end, so a recorded call cannot be repeated. The
//! server sends its proof last, so that unknown clients get nothing with which to guess the secret.

use std::io;
use std::sync::Arc;

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use hmac::{Hmac, Mac as _};
use kontiki::runtime::{BoxStream, Runtime};
use sha2::Sha256;

#[derive(Clone)]
pub(crate) struct Secret(Arc<[u8]>);

type Nonce = [u8; 16];
type Proof = [u8; 32];

impl Secret {
    pub(crate) fn new(secret: &[u8]) -> Self {
        Self(secret.into())
    }

    pub(crate) fn is_too_short(&self) -> bool {
        self.0.len() < MIN_SECRET_BYTES
    }

    /// The proofs of the two roles differ, so that one cannot be sent back as the other.
    fn mac(&self, role: &[u8], server: Nonce, client: Nonce) -> Hmac<Sha256> {
        let mac = Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC accepts keys of any length");
        mac.chain_update(role).chain_update(server).chain_update(client)
    }
}

/// Performs the handshake of the end that has received the call.
pub(crate) async fn accept(
    secret: Option<Secret>,
    runtime: Arc<dyn Runtime>,
    mut stream: BoxStream,
) -> io::Result<BoxStream> {
    let Some(secret) = secret else {
        return send(&mut stream, &[&[NO_SECRET]]).await.map(|()| stream);
    };
    let server = nonce(&*runtime);
    send(&mut stream, &[&[HAS_SECRET], &server]).await?;
    let (client, proof): (Nonce, Proof) = (read(&mut stream).await?, read(&mut stream).await?);
    if secret.mac(CLIENT, server, client).verify_slice(&proof).is_err() {
        // An invalid proof lets the client report the reason.
        send(&mut stream, &[&Proof::default()]).await?;
        return Err(denied("the client does not know the secret"));
    }
    let proof = secret.mac(SERVER, server, client).finalize().into_bytes();
    send(&mut stream, &[&proof]).await.map(|()| stream)
}

/// Performs the handshake of the end that has made the call.
pub(crate) async fn connect(
    secret: Option<&Secret>,
    runtime: &dyn Runtime,
    mut stream: BoxStream,
) -> io::Result<BoxStream> {
    let secret = match (secret, read(&mut stream).await?) {
        (None, [NO_SECRET]) => return Ok(stream),
        (Some(secret), [HAS_SECRET]) => secret,
        _ => return Err(denied("only one of the two servers has a secret")),
    };
    let (server, client) = (read(&mut stream).await?, nonce(runtime));
    let proof = secret.mac(CLIENT, server, client).finalize().into_bytes();
    send(&mut stream, &[&client, &proof]).await?;
    let proof: Proof = read(&mut stream).await?;
    let verified = secret.mac(SERVER, server, client).verify_slice(&proof);
    verified.map(|()| stream).map_err(|_| denied("the two servers have different secrets"))
}

fn nonce(runtime: &dyn Runtime) -> Nonce {
    (u128::from(runtime.random()) << 64 | u128::from(runtime.random())).to_le_bytes()
}

async fn send(stream: &mut BoxStream, parts: &[&[u8]]) -> io::Result<()> {
    stream.write_all(&parts.concat()).await?;
    stream.flush().await
}

async fn read<const N: usize>(stream: &mut BoxStream) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).await.map(|()| bytes)
}

fn denied(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

const MIN_SECRET_BYTES: usize = 16;
const NO_SECRET: u8 = 0;
const HAS_SECRET: u8 = 1;
const CLIENT: &[u8] = b"kontiki grpc client";
const SERVER: &[u8] = b"kontiki grpc server";
