//! `kontiki witness`, and the options with which other commands reach a witness.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use async_signal::{Signal, Signals};
use clap::Args;
use futures::StreamExt as _;
use kontiki::http::{HttpWitness, Server, ServerConfig, WitnessHandler};
use kontiki::recovery::StoppedServer;
use kontiki::runtime::Smol;
use kontiki::witness::{SharedFolder, Witness};

/// Serve the witness of clusters with two servers, until Ctrl-C.
///
/// Run it on a third machine. It stores a few small files, and is not used while both servers work.
/// The connections are not encrypted.
#[derive(Args)]
pub(crate) struct Options {
    /// The directory for the objects. It must exist. Exclude it from backups.
    directory: PathBuf,
    /// The address on which to listen.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:4650")]
    listen: String,
    /// A file with the token that the servers must send.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

/// The witness of a cluster that is being recovered.
#[derive(Args)]
pub(crate) struct Retirement {
    /// The store of the witness, if the cluster has one. It must stop to vote for the other server.
    #[arg(long, value_name = "FOLDER_OR_URL")]
    witness: Option<String>,
    /// A file with the token for the URL of the witness.
    #[arg(long, value_name = "FILE", requires = "witness")]
    witness_token_file: Option<PathBuf>,
    /// Recover although the witness cannot be reached. If the other server ever starts with its old
    /// data, there may be two clusters.
    #[arg(long, conflicts_with = "witness")]
    skip_witness: bool,
}

pub(crate) async fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    let store = SharedFolder::new(&options.directory);
    // A missing directory may be a disk that is not mounted.
    store.read("start").await?;
    let mut handler = WitnessHandler::new(store);
    match &options.token_file {
        Some(file) => handler = handler.with_token(&read_token(file)?),
        None => println!("Every client can change the objects; see --token-file."),
    }
    let mut signals = Signals::new([Signal::Int].into_iter().chain(TERMINATE))?;
    let (runtime, listen) = (Arc::new(Smol::new()), &options.listen);
    let config = ServerConfig::default();
    let server = Server::bind(runtime.clone(), runtime, listen, Arc::new(handler), config).await;
    let server = server.map_err(|error| format!("cannot listen on {listen}: {error}"))?;
    println!("The witness is at http://{}", server.local_address());
    signals.next().await;
    Ok(())
}

impl Retirement {
    /// Takes the witness away from the other server. Unless `changes` is set, only checks the
    /// options.
    pub(crate) async fn run(
        &self,
        server: &mut StoppedServer,
        changes: bool,
    ) -> Result<(), Box<dyn Error>> {
        if !server.needs_witness() {
            return Ok(());
        }
        let mut alone_since = None;
        match self.store()? {
            Some(store) if changes => {
                alone_since = server.retire_witness(Arc::new(Smol::new()), store).await?;
            }
            Some(_) => {}
            None if self.skip_witness => server.skip_witness(),
            None => return Err("the cluster has a witness; set --witness or --skip-witness".into()),
        }
        println!("Never start the other server again with its old data.");
        println!("If it still runs, stop it now.");
        if let Some(time) = alone_since.filter(|time| *time >= UNIX_EPOCH) {
            let time = humantime::format_rfc3339_seconds(time);
            println!("It worked alone since {time}; its commands are lost.");
        }
        Ok(())
    }

    fn store(&self) -> Result<Option<Arc<dyn Witness>>, Box<dyn Error>> {
        let Some(place) = &self.witness else { return Ok(None) };
        if !place.contains("://") {
            return Ok(Some(Arc::new(SharedFolder::new(place))));
        }
        let store = HttpWitness::new(Smol::new(), place)?;
        Ok(Some(Arc::new(match &self.witness_token_file {
            Some(file) => store.with_token(read_token(file)?),
            None => store,
        })))
    }
}

fn read_token(file: &Path) -> Result<String, String> {
    let text = kontiki::read_text(file).map_err(|error| format!("{}: {error}", file.display()))?;
    match text.trim() {
        token if !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()) => {
            Ok(token.to_owned())
        }
        _ => Err(format!("{}: the token must be one word of ASCII characters", file.display())),
    }
}

const TERMINATE: Option<Signal> = if cfg!(unix) { Some(Signal::Term) } else { None };
