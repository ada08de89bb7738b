//! Connects servers through Unix sockets.

use std::io::{self, ErrorKind};
use std::os::unix::fs::FileTypeExt as _;

use kontiki::runtime::{BoxStream, Listener, Net, boxed_stream};
use smol::net::unix::{UnixListener, UnixStream};

/// An address is the path of a socket.
#[derive(Debug)]
pub(crate) struct UnixSockets;

#[async_trait::async_trait]
impl Net for UnixSockets {
    async fn dial(&self, path: &str) -> io::Result<BoxStream> {
        match UnixStream::connect(path).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Err(ErrorKind::ConnectionRefused.into())
            }
            connected => connected.map(boxed_stream),
        }
    }

    async fn listen(&self, path: &str) -> io::Result<Box<dyn Listener>> {
        // An earlier process leaves its file behind. The socket of a live server must stay.
        let is_socket = std::fs::metadata(path).is_ok_and(|file| file.file_type().is_socket());
        let is_refused = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
        if is_socket && UnixStream::connect(path).await.is_err_and(is_refused) {
            std::fs::remove_file(path)?;
        }

        let listener = UnixListener::bind(path)?;
        Ok(Box::new(UnixSocket { listener, path: path.to_owned() }))
    }
}

struct UnixSocket {
    listener: UnixListener,
    path: String,
}

#[async_trait::async_trait]
impl Listener for UnixSocket {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        // Clients have no address.
        let (stream, _) = self.listener.accept().await?;
        Ok((boxed_stream(stream), "a local process".to_owned()))
    }

    fn local_address(&self) -> io::Result<String> {
        Ok(self.path.clone())
    }
}
