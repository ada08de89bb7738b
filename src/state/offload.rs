//! Runs code that reads or writes a large state on a separate thread, so that it does not block
//! other tasks of the executor. The work may take minutes, so it does not occupy one of the few
//! threads that a runtime may have for blocking work.

use std::any::Any;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake};
use std::thread::{self, Thread};

use futures::channel::{mpsc, oneshot};
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use futures::{SinkExt as _, StreamExt as _};

use crate::runtime::{BoxFuture, ByteReader, Runtime};
use crate::state::machine::BoxError;
#[cfg(feature = "typed")]
use crate::state::pairs::WriteSnapshot;
use crate::state::threads::Threads;

/// Captures states on another thread. On a thread of the executor, the copy of a large state would
/// delay heartbeats and the tasks of the application.
#[cfg(feature = "typed")]
#[derive(Default)]
pub(crate) struct Capturer {
    test: Option<oneshot::Receiver<bool>>,
    has_threads: bool,
}

#[cfg(feature = "typed")]
impl Capturer {
    /// Tests the runtime once, before the node has callers. Commands wait for a capture, so it
    /// must not need the threads for blocking work: all of them may be waiting for commands.
    pub(crate) fn new(runtime: &dyn Runtime) -> Self {
        Self { test: Some(test_threads(runtime)), has_threads: false }
    }

    /// Calls `capture`. Its panic continues in the caller.
    pub(crate) fn run(
        &mut self,
        threads: Threads,
        capture: Capture,
    ) -> BoxFuture<'_, Result<WriteSnapshot, BoxError>> {
        Box::pin(async move {
            if let Some(test) = &mut self.test {
                self.has_threads = test.await == Ok(true);
                self.test = None;
            }

            if !self.has_threads {
                return Ok(capture());
            }
            match threads.spawn(capture, |capture| Ok(capture())) {
                Ok(thread) => join(thread).await,
                Err(capture) => Ok(capture()),
            }
        })
    }
}

#[cfg(feature = "typed")]
type Capture = Box<dyn FnOnce() -> WriteSnapshot + Send>;

/// Runs the blocking function `produce` on another thread, and streams its output to the
/// asynchronous `sink`.
pub(crate) async fn write<W>(
    runtime: Option<&dyn Runtime>,
    threads: &Threads,
    sink: &mut (dyn AsyncWrite + Send + Unpin),
    produce: W,
) -> Result<(), BoxError>
where
    W: FnOnce(&mut dyn Write) -> Result<(), BoxError> + Send + 'static,
{
    // The thread passes its output to this task in chunks, through a bounded channel.
    let (sender, mut chunks) = mpsc::channel(MAX_CHUNKS);
    let send_chunks = move |produce: W| {
        let mut writer = BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(sender));
        produce(&mut writer)?;
        Ok(writer.flush()?)
    };

    match on_thread(runtime, threads, produce, send_chunks).await {
        Ok(thread) => {
            // The chunks also end if the thread fails. `join` then returns the reason.
            let mut total_bytes = 0_usize;
            while let Some(chunk) = chunks.next().await {
                total_bytes = total_bytes.saturating_add(chunk.len());
                // `threads` needs the size, because only a large state keeps its thread for reuse.
                threads.note_size(total_bytes);
                sink.write_all(&chunk).await?;
            }
            join(thread).await
        }
        Err(produce) => {
            // No thread is available, as in a simulation, so `on_thread` has returned the function.
            // Run it here, with a buffer.
            let mut bytes = Vec::new();
            produce(&mut bytes)?;
            Ok(sink.write_all(&bytes).await?)
        }
    }
}

/// Calls `read` on a thread with the content of `from`, and returns its result.
pub(crate) async fn read<R, T>(
    runtime: Option<&dyn Runtime>,
    threads: &Threads,
    from: ByteReader,
    read: R,
) -> Result<T, BoxError>
where
    R: FnOnce(&mut dyn Read) -> Result<T, BoxError> + Send + 'static,
    T: Send + 'static,
{
    let erased: ErasedRead = Box::new(move |from| Ok(Box::new(read(from)?)));
    let value = read_boxed(runtime, threads, from, erased).await?;
    Ok(*value.downcast().expect("the closure above returns this type"))
}

type ErasedRead = Box<dyn FnOnce(&mut dyn Read) -> Result<ErasedValue, BoxError> + Send>;
type ErasedValue = Box<dyn Any + Send>;

/// Is neither generic nor async, so that it is not compiled again for each type of state.
fn read_boxed<'a>(
    runtime: Option<&'a dyn Runtime>,
    threads: &'a Threads,
    from: ByteReader,
    read: ErasedRead,
) -> BoxFuture<'a, Result<ErasedValue, BoxError>> {
    Box::pin(read_erased(runtime, threads, from, read))
}

/// Runs the blocking function `read` on another thread, and streams the asynchronous input `from`
/// to it. The type of the result is erased, so that this code is compiled only once.
async fn read_erased(
    runtime: Option<&dyn Runtime>,
    threads: &Threads,
    mut from: ByteReader,
    read: ErasedRead,
) -> Result<ErasedValue, BoxError> {
    // This task passes the input to the thread in chunks, through a bounded channel.
    let (sender, chunks) = mpsc::channel(MAX_CHUNKS);
    let run = move |read: ErasedRead| {
        let reader = ChunkReader { chunks, chunk: io::Cursor::default(), has_ended: false };
        read(&mut BufReader::with_capacity(CHUNK_BYTES, reader))
    };

    match on_thread(runtime, threads, read, run).await {
        Ok(thread) => {
            send_all(&mut from, sender).await?;
            join(thread).await
        }
        Err(read) => {
            // No thread is available, as in a simulation, so `on_thread` has returned the function.
            // Run it here, with a buffer.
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

        let has_thread_ended = to.send(chunk).await.is_err();
        if has_thread_ended || read == 0 {
            return Ok(());
        }
    }
}

type ThreadResult<T> = oneshot::Receiver<thread::Result<Result<T, BoxError>>>;

/// Moves `work`, which may take minutes, to another thread and runs it there. Returns `work` if the
/// runtime has only this thread, as in a simulation, or if the system cannot create a thread.
async fn on_thread<W: Send + 'static, T: Send + 'static>(
    runtime: Option<&dyn Runtime>,
    threads: &Threads,
    work: W,
    run: impl FnOnce(W) -> Result<T, BoxError> + Send + 'static,
) -> Result<ThreadResult<T>, W> {
    let Some(runtime) = runtime else { return Err(work) };
    if test_threads(runtime).await != Ok(true) {
        return Err(work);
    }
    threads.spawn(work, run)
}

/// Finds out whether the runtime has other threads. Only this short check uses `spawn_blocking`,
/// because the runtime has few threads for blocking work.
fn test_threads(runtime: &dyn Runtime) -> oneshot::Receiver<bool> {
    let (sender, on_other_thread) = oneshot::channel();
    let this_thread = thread::current().id();
    drop(runtime.spawn_blocking(Box::new(move || {
        // The receiver may have been dropped.
        let _ = sender.send(thread::current().id() != this_thread);
    })));
    on_other_thread
}

async fn join<T>(thread: ThreadResult<T>) -> Result<T, BoxError> {
    match thread.await {
        Ok(Ok(result)) => result,
        Ok(Err(panic)) => resume_unwind(panic),
        Err(oneshot::Canceled) => Err("the thread that processes the state has ended".into()),
    }
}

/// Blocks this thread until the future is ready, so that an application without async code can use
/// a node: `block_on(node.propose(&command))`.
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
        leave_room();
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

        // The current chunk is used up. Wait for the next one.
        leave_room();
        let chunk = block_on(self.chunks.next()).ok_or(io::ErrorKind::BrokenPipe)?;
        self.has_ended = chunk.is_empty();
        self.chunk = io::Cursor::new(chunk);
        self.chunk.read(into)
    }
}

/// Lets the threads that execute commands run first, if they wait for a core. Each of them would
/// otherwise wait for the end of a time slice, and a command needs several in turn.
fn leave_room() {
    thread::yield_now();
}

/// Maximum size of one chunk.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks between a task and a thread. The sender then waits.
const MAX_CHUNKS: usize = 16;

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
