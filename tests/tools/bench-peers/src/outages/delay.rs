//! A proxy that adds 10 ms in each direction.

use std::io;
use std::time::{Duration, Instant};

use futures::future::try_join;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};

pub(super) async fn forward(listener: TcpListener, server: String) {
    while let Ok((mut near, _)) = listener.accept().await {
        let Ok(mut far) = TcpStream::connect(&server).await else { continue };
        tokio::spawn(async move {
            near.set_nodelay(true).and(far.set_nodelay(true))?;
            let ((from_near, to_near), (from_far, to_far)) = (near.split(), far.split());
            try_join(copy(from_near, to_far), copy(from_far, to_near)).await
        });
    }
}

async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> io::Result<((), ())> {
    let (queue, queued) = smol::channel::bounded(1_024);
    let read = async move {
        let mut bytes = vec![0; 64 << 10];
        while let len @ 1.. = from.read(&mut bytes).await? {
            let part = (Instant::now() + Duration::from_millis(10), bytes[..len].to_vec());
            queue.send(part).await.map_err(io::Error::other)?;
        }
        Ok(())
    };
    let write = async {
        while let Ok((at, bytes)) = queued.recv().await {
            // The timers of tokio are up to two milliseconds late.
            smol::Timer::at(at).await;
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    try_join(read, write).await
}
