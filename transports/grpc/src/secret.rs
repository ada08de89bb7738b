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

/// Performs the server side of the challenge-response authentication: first the client, and then
/// the server proves that it knows the shared secret. Without a secret, only announces that.
pub(crate) async fn accept(
    secret: Option<Secret>,
    runtime: Arc<dyn Runtime>,
    mut stream: BoxStream,
) -> io::Result<BoxStream> {
    let Some(secret) = secret else {
        send(&mut stream, &[&[NO_SECRET]]).await?;
        return Ok(stream);
    };

    let server_nonce = nonce(&*runtime);
    send(&mut stream, &[&[HAS_SECRET], &server_nonce]).await?;

    let client_nonce: Nonce = read(&mut stream).await?;
    let client_proof: Proof = read(&mut stream).await?;
    if secret.mac(CLIENT, server_nonce, client_nonce).verify_slice(&client_proof).is_err() {
        // Respond with an invalid proof, so that the client can report the reason.
        send(&mut stream, &[&Proof::default()]).await?;
        return Err(denied("the client does not know the secret"));
    }

    let server_proof = secret.mac(SERVER, server_nonce, client_nonce).finalize().into_bytes();
    send(&mut stream, &[&server_proof]).await?;
    Ok(stream)
}

/// Performs the handshake of the end that has made the call.
pub(crate) async fn connect(
    secret: Option<&Secret>,
    runtime: &dyn Runtime,
    mut stream: BoxStream,
) -> io::Result<BoxStream> {
    let [server_mode] = read(&mut stream).await?;
    let secret = match (secret, server_mode) {
        (None, NO_SECRET) => return Ok(stream),
        (Some(secret), HAS_SECRET) => secret,
        _ => return Err(denied("only one of the two servers has a secret")),
    };

    let server_nonce: Nonce = read(&mut stream).await?;
    let client_nonce = nonce(runtime);
    let client_proof = secret.mac(CLIENT, server_nonce, client_nonce).finalize().into_bytes();
    send(&mut stream, &[&client_nonce, &client_proof]).await?;

    let server_proof: Proof = read(&mut stream).await?;
    if secret.mac(SERVER, server_nonce, client_nonce).verify_slice(&server_proof).is_err() {
        return Err(denied("the two servers have different secrets"));
    }
    Ok(stream)
}

fn nonce(runtime: &dyn Runtime) -> Nonce {
    let high = u128::from(runtime.random());
    let low = u128::from(runtime.random());
    ((high << 64) | low).to_le_bytes()
}

async fn send(stream: &mut BoxStream, parts: &[&[u8]]) -> io::Result<()> {
    stream.write_all(&parts.concat()).await?;
    stream.flush().await
}

async fn read<const N: usize>(stream: &mut BoxStream) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

fn denied(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

const MIN_SECRET_BYTES: usize = 16;
const NO_SECRET: u8 = 0;
const HAS_SECRET: u8 = 1;
const CLIENT: &[u8] = b"kontiki grpc client";
const SERVER: &[u8] = b"kontiki grpc server";
