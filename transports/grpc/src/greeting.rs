//! The first byte of a call, in which the server says whether it has a secret.
//!
//! The byte selects nothing, because anyone could change it. It only explains a mismatch.

use std::io;

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::runtime::BoxStream;

pub(crate) async fn send(has_secret: bool, mut stream: BoxStream) -> io::Result<BoxStream> {
    stream.write_all(&[if has_secret { SECRET } else { NO_SECRET }]).await?;
    stream.flush().await?;
    Ok(stream)
}

pub(crate) async fn receive(has_secret: bool, mut stream: BoxStream) -> io::Result<BoxStream> {
    let mut greeting = [0];
    stream.read_exact(&mut greeting).await?;

    let reason = match (greeting, has_secret) {
        ([NO_SECRET], false) | ([SECRET], true) => return Ok(stream),
        ([NO_SECRET | SECRET], _) => "only one of the two servers has a secret",
        _ => "the peer uses the secret of another release; stop all servers to upgrade them",
    };
    Err(io::Error::new(io::ErrorKind::PermissionDenied, reason))
}

const NO_SECRET: u8 = 0;
/// TLS with a shared secret follows. The value 1 is reserved.
const SECRET: u8 = 2;
