//! Runs code that reads or writes a large state on a separate thread, so that it does not block
//! other tasks of the executor. The work may take minutes, so it does not occupy one of the few
//! threads that a runtime may have for blocking work.

use std::any::Any;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake};
use std::thread::{self, Thread};

use futures::channel::{mpsc, oneshot};
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use futures::{SinkExt as _, StreamExt as _};

use crate::runtime::{BoxFuture, ByteReader, Runtime};
use crate::state::machine::BoxError;

/// Calls `write` on a thread, and copies everything that it writes to `sink`.
pub(crate) async fn write<W>(
    runtime: Option<&dyn Runtime>,
    sink: &mut (dyn AsyncWrite + Send + Unpin),
    write: W,
) -> Result<(), BoxError>
where
    W: FnOnce(&mut dyn Write) -> Result<(), BoxError> + Send + 'static,
{
    let (sender, mut chunks) = mpsc::channel(MAX_CHUNKS);
    let run = move |write: W| {
        let mut writer = BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(sender));
        write(&mut writer)?;
        Ok(writer.flush()?)
    };
    match on_thread(runtime, write, run).await {
        Ok(thread) => {
            // The chunks also end if the thread fails. It then returns the reason.
            while let Some(chunk) = chunks.next().await {
                sink.write_all(&chunk).await?;
            }
            join(thread).await
        }
        Err(write) => {
            let mut bytes = Vec::new();
            write(&mut bytes)?;
            Ok(sink.write_all(&bytes).await?)
        }
    }
}

/// Calls `read` on a thread with the content of `from`, and returns its result.
pub(crate) async fn read<R, T>(
    runtime: Option<&dyn Runtime>,
    from: ByteReader,
    read: R,
) -> Result<T, BoxError>
where
    R: FnOnce(&mut dyn Read) -> Result<T, BoxError> + Send + 'static,
    T: Send + 'static,
{
    let erased: ErasedRead = Box::new(move |from| Ok(Box::new(read(from)?)));
    let value = read_boxed(runtime, from, erased).await?;
    Ok(*value.downcast().expect("the closure above returns this type"))
}

type ErasedRead = Box<dyn FnOnce(&mut dyn Read) -> Result<ErasedValue, BoxError> + Send>;
type ErasedValue = Box<dyn Any + Send>;

/// Is neither generic nor async, so that it is not compiled again for each type of state.
fn read_boxed(
    runtime: Option<&dyn Runtime>,
    from: ByteReader,
    read: ErasedRead,
) -> BoxFuture<'_, Result<ErasedValue, BoxError>> {
    Box::pin(read_erased(runtime, from, read))
}

async fn read_erased(
    runtime: Option<&dyn Runtime>,
    mut from: ByteReader,
    read: ErasedRead,
) -> Result<ErasedValue, BoxError> {
    let (sender, chunks) = mpsc::channel(MAX_CHUNKS);
    let run = move |read: ErasedRead| {
        let reader = ChunkReader { chunks, chunk: io::Cursor::default(), has_ended: false };
        read(&mut BufReader::with_capacity(CHUNK_BYTES, reader))
    };
    match on_thread(runtime, read, run).await {
        Ok(thread) => {
            send_all(&mut from, sender).await?;
            join(thread).await
        }
        Err(read) => {
            let mut bytes = Vec::new();
            from.read_to_end(&mut bytes).await?;
            read(&mut &bytes[..])
        }
    }
}

/// Sends all bytes to the thread, and then an empty chunk. Stops if the thread has ended early,
/// because the thread returns the reason.
async fn send_all(from: &mut ByteReader, mut to: mpsc::Sender<Vec<u8>>) -> io::Result<()> {
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = from.read(&mut chunk).await?;
        chunk.truncate(read);
        if to.send(chunk).await.is_err() || read == 0 {
            return Ok(());
        }
    }
}

type ThreadResult<T> = oneshot::Receiver<thread::Result<Result<T, BoxError>>>;

/// Moves `work`, which may take minutes, to a new thread and runs it there. Returns `work` if the
/// runtime has only this thread, as in a simulation, or if the system cannot create a thread.
async fn on_thread<W: Send + 'static, T: Send + 'static>(
    runtime: Option<&dyn Runtime>,
    work: W,
    run: impl FnOnce(W) -> Result<T, BoxError> + Send + 'static,
) -> Result<ThreadResult<T>, W> {
    let Some(runtime) = runtime else { return Err(work) };
    let (sender, on_other_thread) = oneshot::channel();
    let this_thread = thread::current().id();
    // Only this short check uses `spawn_blocking`, because the runtime has few threads for blocking
    // work.
    drop(runtime.spawn_blocking(Box::new(move || {
        // This future may have been dropped.
        let _ = sender.send(thread::current().id() != this_thread);
    })));
    if on_other_thread.await != Ok(true) {
        return Err(work);
    }
    let (to_thread, received) = oneshot::channel();
    let (sender, ended) = oneshot::channel();
    let body = move || {
        if let Ok(work) = block_on(received) {
            // The caller may have been cancelled.
            let _ = sender.send(catch_unwind(AssertUnwindSafe(|| run(work))));
        }
    };
    let thread = thread::Builder::new().name("kontiki-state".to_owned());
    if thread.stack_size(STACK_BYTES).spawn(body).is_err() {
        return Err(work);
    }
    // The thread waits for the work.
    let _ = to_thread.send(work);
    Ok(ended)
}

async fn join<T>(thread: ThreadResult<T>) -> Result<T, BoxError> {
    match thread.await {
        Ok(Ok(result)) => result,
        Ok(Err(panic)) => resume_unwind(panic),
        Err(oneshot::Canceled) => Err("the thread that processes the state has ended".into()),
    }
}

/// Blocks this thread until the future is ready, so that a program without async code can use a
/// node: `block_on(node.propose(&command))`.
///
/// The node needs a runtime with threads of its own, such as `runtime::Smol::new()`. Never call
/// this function in an async task, because it would block the tasks of the node.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Arc::new(Unpark(thread::current())).into();
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

/// The thread's writer. Wrap it in a buffer of [`CHUNK_BYTES`].
struct ChunkWriter(mpsc::Sender<Vec<u8>>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A `BufWriter` does not split long writes.
        let len = bytes.len().min(CHUNK_BYTES);
        let sent = block_on(self.0.send(bytes[..len].to_vec()));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The thread's reader. Returns an error if the chunks end before the empty one, because a part of
/// a state must not be mistaken for all of it.
struct ChunkReader {
    chunks: mpsc::Receiver<Vec<u8>>,
    chunk: io::Cursor<Vec<u8>>,
    has_ended: bool,
}

impl Read for ChunkReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.chunk.read(into)?;
        if read > 0 || into.is_empty() || self.has_ended {
            return Ok(read);
        }
        let chunk = block_on(self.chunks.next()).ok_or(io::ErrorKind::BrokenPipe)?;
        self.has_ended = chunk.is_empty();
        self.chunk = io::Cursor::new(chunk);
        self.chunk.read(into)
    }
}

/// Maximum size of one chunk.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks between a task and a thread. The sender then waits.
const MAX_CHUNKS: usize = 16;
/// The size of the stack. Decoding needs up to 2 KiB for each level of a nested state. The system
/// provides only the memory that is used.
const STACK_BYTES: usize = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_write_is_split_into_chunks() {
        let (sender, _chunks) = mpsc::channel(MAX_CHUNKS);
        let written = ChunkWriter(sender).write(&[0; 2 * CHUNK_BYTES]);
        assert_eq!(written.unwrap(), CHUNK_BYTES);
    }

    #[test]
    fn incomplete_data_is_an_error() {
        let read = |chunks: &[&[u8]]| {
            let (mut sender, receiver) = mpsc::channel(MAX_CHUNKS);
            chunks.iter().for_each(|chunk| sender.try_send(chunk.to_vec()).unwrap());
            drop(sender);
            let chunk = io::Cursor::default();
            let mut reader = ChunkReader { chunks: receiver, chunk, has_ended: false };
            let mut bytes = Vec::new();
            reader.read_to_end(&mut bytes).map(|_| bytes)
        };
        assert_eq!(read(&[b"ab", b"c", b""]).unwrap(), b"abc");
        assert_eq!(read(&[b"ab", b"c"]).unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
