//! `kontiki operator snapshot`

use std::error::Error;
use std::io::{IsTerminal as _, Write as _, stdout};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use futures::io::AsyncReadExt as _;
use http::{Method, Response};
use kontiki::http::Body;
use kontiki::runtime::{Runtime as _, Smol};
use sha2::{Digest as _, Sha256};

use crate::backup_source::{self, STANDARD_STREAM};
use crate::new_file::NewFile;
use crate::nomad::{Connection, body_reader, failed};
use crate::progress::{self, Counted};

/// Write and restore backups.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Write a backup to a new file.
    Save {
        /// The file, or - for the standard output. The default name contains the time.
        file: Option<PathBuf>,
        /// Accept the state of a server that has no leader.
        #[arg(long)]
        stale: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Replace the state of the cluster with a backup.
    Restore {
        /// The backup, or - for the standard input.
        file: PathBuf,
        #[command(flatten)]
        connection: Connection,
    },
}

pub(super) async fn run(command: &Command) -> Result<(), Box<dyn Error>> {
    match command {
        Command::Restore { file, connection } => restore(file, connection).await,
        Command::Save { file: Some(file), stale, connection } if file == STANDARD_STREAM => {
            save_to_output(*stale, connection).await
        }
        Command::Save { file, stale, connection } => {
            save_to_file(file.clone(), *stale, connection).await
        }
    }
}

/// Writes a backup to a temporary file, and renames it if its hash is correct.
async fn save_to_file(
    file: Option<PathBuf>,
    stale: bool,
    connection: &Connection,
) -> Result<(), Box<dyn Error>> {
    let now = Smol::new().wall_clock().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
    let group = connection.group.map(|group| format!("-group-{group}")).unwrap_or_default();
    let file = file.unwrap_or_else(|| format!("kontiki-state-{now}{group}.snap").into());
    if file.exists() {
        return Err(format!("Destination file already exists: {file:?}").into());
    }
    let response = request_backup(stale, connection).await?;

    // Without a handler, a signal would end the process and leave the temporary file.
    let signal = kontiki::shutdown_signal()?;
    let interrupted = async {
        signal.await;
        Err(format!("interrupted before {} was complete", file.display()).into())
    };
    let saved = async {
        let mut out = NewFile::create(&file)?;
        download(response, |bytes| out.write(bytes)).await?;
        Ok::<(), Box<dyn Error>>(out.finish()?)
    };
    smol::future::or(interrupted, saved).await?;

    println!("State file written to {}", file.display());
    Ok(())
}

/// Writes a backup to the standard output. Only the exit code shows whether it is complete.
async fn save_to_output(stale: bool, connection: &Connection) -> Result<(), Box<dyn Error>> {
    if stdout().is_terminal() {
        return Err("a backup is no text: redirect the standard output, or name a file".into());
    }
    let response = request_backup(stale, connection).await?;

    // Unlike for text, a reader that has ended is an error, because it has no complete backup.
    let failed = |error| format!("cannot write the backup to the standard output: {error}");
    download(response, |bytes| stdout().write_all(bytes).map_err(failed)).await?;
    stdout().flush().map_err(failed)?;

    eprintln!("State file written to the standard output");
    Ok(())
}

async fn request_backup(stale: bool, connection: &Connection) -> Result<Response<Body>, String> {
    let query = if stale { "?stale=" } else { "" };
    let path = format!("/v1/operator/snapshot{query}");
    let response = connection.send(Method::GET, &path, Body::empty()).await;
    response.map_err(failed("Failed to get snapshot file"))
}

/// Passes the body of a response to `write`, and then checks its digest.
async fn download(
    response: Response<Body>,
    mut write: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), Box<dyn Error>> {
    let (head, body) = response.into_parts();
    let mut stream = Counted { reader: body_reader(body)?, bar: progress::bar(None) };

    let mut hash = Sha256::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let read = stream.read(&mut chunk).await.map_err(Into::into);
        let read = read.map_err(failed("Failed to download snapshot file"))?;
        if read == 0 {
            break;
        }
        hash.update(&chunk[..read]);
        write(&chunk[..read])?;
    }

    let digest = format!("sha-256={}", STANDARD.encode(hash.finalize()));
    if head.headers.get("digest").is_none_or(|expected| *expected != digest) {
        return Err("Failed to download snapshot file: mismatch checksum".into());
    }
    Ok(())
}

async fn restore(file: &Path, connection: &Connection) -> Result<(), Box<dyn Error>> {
    let body = Body::Stream(backup_source::open(file).await?);
    let restored = connection.send(Method::PUT, "/v1/operator/snapshot", body).await;
    let response = restored.map_err(failed("Failed to get restore snapshot"))?;
    println!("Snapshot Restored");

    if let Some(notice) = response.headers().get("kontiki-notice") {
        println!("Note: {}", String::from_utf8_lossy(notice.as_bytes()));
    }
    Ok(())
}

const CHUNK_BYTES: usize = 64 << 10;
