//! A minimal HTTP/1.1 client. A complete one would add its own CPU time to the rows.

use futures::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::BoxError;
use kontiki::runtime::{BoxStream, Net as _};

use crate::runtime;

/// A keep-alive connection that repeats one request.
pub(crate) struct HttpConnection {
    stream: BoxStream,
    request: String,
    buffer: Vec<u8>,
}

impl HttpConnection {
    /// Connects to `address`. `request` is the complete text of the request.
    pub(crate) async fn open(address: &str, request: String) -> Result<Self, BoxError> {
        let stream = runtime::current().dial(address).await?;
        Ok(Self { stream, request, buffer: vec![0; MAX_RESPONSE_BYTES] })
    }

    /// Sends the request, and reads the whole response. Any status other than 200 is an error.
    pub(crate) async fn send(&mut self) -> Result<(), BoxError> {
        self.stream.write_all(self.request.as_bytes()).await?;
        self.stream.flush().await?;

        let response = self.receive().await?;
        if !response.starts_with(b"HTTP/1.1 200") {
            return Err(format!("the response is {:?}", String::from_utf8_lossy(response)).into());
        }
        Ok(())
    }

    async fn receive(&mut self) -> Result<&[u8], BoxError> {
        let mut received = 0;
        while !is_complete(&self.buffer[..received])? {
            if received == MAX_RESPONSE_BYTES {
                return Err(format!("the response exceeds {MAX_RESPONSE_BYTES} bytes").into());
            }
            match self.stream.read(&mut self.buffer[received..]).await? {
                0 => return Err("the server has closed the connection".into()),
                bytes => received += bytes,
            }
        }
        Ok(&self.buffer[..received])
    }
}

/// Returns whether `response` contains the head and the whole body.
fn is_complete(response: &[u8]) -> Result<bool, BoxError> {
    let Some(head_bytes) = response.array_windows().position(|bytes| bytes == END_OF_HEAD) else {
        return Ok(false);
    };

    let head = str::from_utf8(&response[..head_bytes])?;
    let mut headers = head.lines().filter_map(|line| line.split_once(": "));
    let length = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    let (_, body_bytes) = length.ok_or("the response has no Content-Length")?;
    Ok(response.len() >= head_bytes + END_OF_HEAD.len() + body_bytes.parse::<usize>()?)
}

const END_OF_HEAD: &[u8; 4] = b"\r\n\r\n";
const MAX_RESPONSE_BYTES: usize = 8_192;
