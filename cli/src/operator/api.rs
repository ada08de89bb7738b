//! `kontiki operator api`

use std::error::Error;
use std::io::{IsTerminal as _, stdin, stdout};

use clap::Args;
use futures::io::AsyncReadExt as _;
use http::Method;
use kontiki::http::Body;
use smol::Unblock;

use crate::nomad::{Connection, body_reader};
use crate::output;

/// Send a request to the API, and print the response.
///
/// Like Nomad's command, it exits with 0 after any response, unless --fail is set.
#[derive(Args)]
pub(crate) struct Options {
    /// The path, for example /v1/agent/self.
    path: String,
    /// The method. PATCH, POST and PUT send the standard input, unless it is a terminal.
    #[arg(short = 'X', default_value = "GET")]
    method: Method,
    /// Exit with 1 if the response has no status of success.
    #[arg(long)]
    fail: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    let Options { path, method, fail, connection } = options;
    let takes_body = [Method::PATCH, Method::POST, Method::PUT].contains(method);
    let body = if takes_body && !stdin().is_terminal() {
        Body::Stream(Box::pin(Unblock::new(stdin())))
    } else {
        Body::empty()
    };

    let response = connection.open(method.clone(), path, body).await?;
    let status = response.status();
    print_body(response.into_body()).await?;

    if !status.is_success() {
        let error = connection.unexpected(status, b"");
        if *fail {
            return Err(error);
        }
        eprintln!("kontiki: {error}");
    }
    Ok(())
}

/// Prints a body as escaped text to a terminal, and unchanged to a pipe or a file.
async fn print_body(body: Body) -> Result<(), Box<dyn Error>> {
    if stdout().is_terminal() {
        let bytes = body.collect(MAX_TERMINAL_BYTES).await?;
        output::print_lines(&String::from_utf8_lossy(&bytes));
        return Ok(());
    }

    let mut reader = body_reader(body)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match reader.read(&mut chunk).await? {
            0 => return Ok(()),
            read => output::write(&chunk[..read])?,
        }
    }
}

const CHUNK_BYTES: usize = 64 << 10;
const MAX_TERMINAL_BYTES: usize = 64 << 20;
