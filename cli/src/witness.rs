//! `kontiki witness`, and the options with which other commands reach a witness.

use std::error::Error;
use std::net::ToSocketAddrs as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use kontiki::http::{Client, HttpWitness, Server, ServerConfig, WitnessHandler};
use kontiki::recovery::{OldWitness, RecoveryLoss, StoppedServer};
use kontiki::runtime::Smol;
use kontiki::witness::{SharedFolder, Witness};

use crate::nomad::trusting_file_or_system;

/// Serve the witness of clusters with two servers, until Ctrl-C.
///
/// Run it on a third machine. It stores a few small files. The connections are not encrypted.
/// Errors and rejected tokens are logged to the standard error.
#[derive(Args)]
pub(crate) struct Options {
    /// The directory for the objects. It must exist and support hard links. Exclude it from
    /// backups.
    directory: PathBuf,
    /// The address on which to listen.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:4650")]
    listen: String,
    /// A file with the token that the servers must send. Required unless the address is loopback.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

/// The store of the witness of a cluster that is being replaced.
#[derive(Args)]
pub(crate) struct Store {
    /// The store of the witness of the old cluster. The command writes a final record there, which
    /// stops each server that still has its old data.
    #[arg(long, value_name = "FOLDER_OR_URL")]
    witness: Option<String>,
    /// A file with the token for the URL of the witness.
    #[arg(long, value_name = "FILE", requires = "witness")]
    witness_token_file: Option<PathBuf>,
    /// A file with the certificate authority of the witness, for HTTPS. By default, the authorities
    /// of the system are trusted.
    #[arg(long, value_name = "FILE", requires = "witness")]
    witness_ca_cert: Option<PathBuf>,
}

/// The witness of a cluster that is being recovered.
#[derive(Args)]
pub(crate) struct Retirement {
    #[command(flatten)]
    store: Store,
    /// Recover although the witness cannot be reached. If the other server ever starts with its old
    /// data, both may accept writes (split brain).
    #[arg(long, conflicts_with = "witness")]
    skip_witness: bool,
}

/// Serves a directory over HTTP as the tiebreaker of clusters with two servers, until a signal.
pub(crate) async fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    let token = options.token_file.as_deref().map(read_token).transpose()?;
    if token.is_none() && !is_loopback(&options.listen)? {
        return Err(NEEDS_TOKEN.into());
    }
    let store = SharedFolder::new(&options.directory);

    // Test the directory with a compare-and-swap. It may be missing because its disk is not
    // mounted. Only a write shows whether it is writable and supports hard links.
    let test_object = "start";
    let version_tag = store.read(test_object).await?.map(|(_, version_tag)| version_tag);
    store.replace(test_object, version_tag.as_deref(), "a test of the directory\n".into()).await?;

    // Ignore failures to log, so that a closed standard error does not stop the witness.
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .log_internal_errors(false)
        .init();

    let mut handler = WitnessHandler::new(store);
    if let Some(token) = &token {
        handler = handler.with_token(token);
    }

    let signal = kontiki::shutdown_signal()?;
    let runtime = Arc::new(Smol::new());
    let config = ServerConfig::default();
    let server =
        Server::bind(runtime.clone(), runtime, &options.listen, Arc::new(handler), config).await?;
    println!("The witness is at http://{}", server.local_address());
    signal.await;
    Ok(())
}

impl Retirement {
    /// Handles the witness, the tiebreaker of a cluster with two servers, when `server` is
    /// recovered without the other one.
    ///
    /// The other server may have committed commands alone, with the vote of the witness. This
    /// prints whether the recovery loses such commands. If `is_confirmed` is set, it also retires
    /// the witness, so that the other server no longer gets that vote.
    pub(crate) async fn run(
        &self,
        server: &mut StoppedServer,
        is_confirmed: bool,
    ) -> Result<(), Box<dyn Error>> {
        if !server.needs_witness() {
            return Ok(());
        }

        let runtime = Arc::new(Smol::new());
        // There is a store only if `--witness` is set.
        let loss = match self.store.open()? {
            Some(store) => {
                let mut loss = server.check_witness(runtime.clone(), store.clone()).await?;

                if is_confirmed {
                    // The other server may have begun to commit alone since the check.
                    let alone_since = server.retire_witness(runtime, store).await?;
                    if let Some(since) = alone_since {
                        loss = RecoveryLoss::Alone { since };
                    }
                }
                loss
            }
            None if self.skip_witness => {
                server.skip_witness();
                RecoveryLoss::Unknown
            }
            None => return Err("the cluster has a witness; set --witness or --skip-witness".into()),
        };

        println!("Never start the other server again with its old data.");
        println!("If it still runs, stop it now.");
        let verb = if is_confirmed { "are" } else { "would be" };
        print_loss(loss, verb);
        Ok(())
    }
}

impl Store {
    /// Returns the witness that a restore must retire, if the option is set.
    pub(crate) fn old_witness(&self) -> Result<Option<OldWitness>, Box<dyn Error>> {
        let Some(store) = self.open()? else { return Ok(None) };

        // List the objects if the store is a directory.
        let mut names = Vec::new();
        if let Some(directory) = &self.witness
            && !directory.contains("://")
        {
            for entry in
                std::fs::read_dir(directory).map_err(|error| format!("{directory}: {error}"))?
            {
                // The files of an object have the names `NAME-NUMBER`.
                let file = entry?.file_name().to_string_lossy().into_owned();
                if let Some((name, _)) = file.rsplit_once('-') {
                    names.push(name.to_owned());
                }
            }
        }
        Ok(Some(OldWitness::new(Arc::new(Smol::new()), store).with_listing(names)))
    }

    fn open(&self) -> Result<Option<Arc<dyn Witness>>, Box<dyn Error>> {
        let Some(location) = &self.witness else { return Ok(None) };
        let mut store = match location.split_once("://") {
            None => return Ok(Some(Arc::new(SharedFolder::new(location)))),
            Some(("http", _)) => HttpWitness::new(Smol::new(), location)?,
            Some(("https", _)) => {
                let runtime = Arc::new(Smol::new());
                let ca_file = self.witness_ca_cert.as_deref();
                let tls = trusting_file_or_system(ca_file, "--witness-ca-cert")?;
                let net = tls.wrap(runtime.clone())?;
                HttpWitness::https(Client::new(runtime, net), location)?
            }
            Some(_) => return Err(OTHER_STORE.into()),
        };

        if let Some(file) = &self.witness_token_file {
            store = store.with_token(read_token(file)?);
        }
        Ok(Some(Arc::new(store)))
    }
}

fn print_loss(loss: RecoveryLoss, verb: &str) {
    match loss {
        RecoveryLoss::Alone { since } => {
            let time = humantime::format_rfc3339_seconds(since.min(UNIX_EPOCH + LAST_PRINTABLE));
            println!(
                "The other server committed alone since {time} or earlier; those commands {verb} \
                 lost."
            );
        }
        RecoveryLoss::Behind => {
            println!("This server lacks commands that were committed; they {verb} lost.");
        }
        RecoveryLoss::Nothing => {
            println!("The witness knows of no command that this server lacks.")
        }
        _ => println!(
            "It is unknown whether the other server committed alone. If so, those commands {verb} \
             lost."
        ),
    }
}

fn read_token(file: &Path) -> Result<String, String> {
    let token = kontiki::read_text(file).map_err(|error| error.to_string())?;
    let is_word = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_word || token.starts_with('#') {
        let rule = "the token must be one word of ASCII characters, without a comment";
        return Err(format!("{}: {rule}", file.display()));
    }
    Ok(token)
}

/// Returns whether only this machine can connect to `address`.
fn is_loopback(address: &str) -> Result<bool, String> {
    let resolved = address.to_socket_addrs();
    let mut resolved = resolved.map_err(|error| format!("cannot listen on {address}: {error}"))?;
    Ok(resolved.all(|address| address.ip().is_loopback()))
}

const NEEDS_TOKEN: &str = "\
    other machines can reach the address of --listen, so set --token-file; a client that writes \
    to the witness can make a server lead without the newest commands";
const OTHER_STORE: &str = "\
    --witness must be a directory, or an http:// or https:// URL; for another \
    store, serve it with `WitnessHandler`, or use the module `recovery` of the library";
/// The end of the year 9999, after which a time cannot be formatted.
const LAST_PRINTABLE: Duration = Duration::from_secs(253_402_300_799);
