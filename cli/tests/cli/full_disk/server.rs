//! A server on a small disk. It is a process of the test binary, which runs only [`serve`].

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki::host::{Host, Kind};
use kontiki::http::{self, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::runtime::Smol;
use kontiki::storage::FileStoreConfig;
use kontiki::{Error, GroupId, LogId, Node, State};
use kontiki_transport_tcp::Tcp;
use serde::{Deserialize, Serialize};
use smol::io::{AsyncBufReadExt as _, BufReader};
use smol::process::Command;
use smol::stream::StreamExt as _;

use crate::fragile::{Server, say};

#[derive(Deserialize, Serialize)]
pub(super) struct Settings {
    pub(super) name: String,
    pub(super) address: String,
    pub(super) api: String,
    pub(super) cluster: Vec<String>,
    pub(super) is_host: bool,
}

/// Appends each command. `None` deletes everything.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Text(String);

impl State for Text {
    type Command = Option<String>;
    type Response = ();

    fn apply(&mut self, _: LogId, command: Option<String>) {
        match command {
            Some(text) => self.0 += &text,
            None => self.0.clear(),
        }
    }
}

pub(super) fn start(settings: &Settings, directory: &Path, disk_size: &str) -> Server {
    let mut command = on_own_disk(directory, disk_size);
    command.arg(std::env::current_exe().unwrap());
    command.args(["--exact", "full_disk::server::serve", "--nocapture"]);
    command.env(SETTINGS, serde_json::to_string(settings).unwrap());
    Server::spawn(command)
}

/// Returns a command that runs its arguments in a tmpfs at `directory`, which only it sees.
pub(super) fn on_own_disk(directory: &Path, size: &str) -> Command {
    let script = format!(r#"mount -t tmpfs -o size={size} disk "$0" && cd "$0" && exec "$@""#);
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c", &script]).arg(directory);
    command
}

/// The program of a server. Does nothing if it is called as a test.
#[test]
fn serve() {
    let Ok(settings) = std::env::var(SETTINGS) else { return };
    let settings: Settings = serde_json::from_str(&settings).unwrap();
    let result = if settings.is_host {
        smol::block_on(run_host(&settings))
    } else {
        smol::block_on(run_node(&settings))
    };

    say(&format!("stopped: {result:?}"));
    // The thread that reads the input would prevent a normal end.
    std::process::exit(0);
}

async fn run_node(settings: &Settings) -> Result<(), Error> {
    let node = Node::builder(Smol::new(), Text::default())
        .name(&settings.name)
        .data_dir("data")
        .store_config(STORE)
        .transport(Tcp::listen(&settings.address))
        .cluster(&settings.cluster)
        .exactly_once()
        .start()
        .await?;
    node.ready(TIMEOUT).await?;

    let raft = node.raft().clone();
    let api = OperatorApi::new(raft, Arc::new(AllowAll::new()), ApiConfig::default());
    respond(settings, api, || Ok(node.clone())).await
}

async fn run_host(settings: &Settings) -> Result<(), Error> {
    let host = Host::builder(Smol::new())
        .name(&settings.name)
        .data_dir("data")
        .store_config(STORE)
        .transport(Tcp::listen(&settings.address))
        .cluster(&settings.cluster)
        .kind(Kind::new("text", |_| Text::default()))
        .start()
        .await?;
    host.ready(TIMEOUT).await?;

    let api = OperatorApi::for_host(host.clone(), Arc::new(AllowAll::new()), ApiConfig::default());
    respond(settings, api, || Ok(host.node(GroupId(7))?)).await
}

/// Serves the operator API, and the requests on the standard input.
async fn respond(
    settings: &Settings,
    api: OperatorApi,
    node: impl Fn() -> Result<Node<Text>, Error>,
) -> Result<(), Error> {
    let smol = Arc::new(Smol::new());
    let config = ServerConfig::default();
    let _api = http::Server::bind(smol.clone(), smol, &settings.api, Arc::new(api), config).await?;
    say("ready");

    let mut requests = BufReader::new(smol::Unblock::new(std::io::stdin())).lines();
    while let Some(request) = requests.next().await {
        let result = async { execute(&node()?, &request?).await }.await;
        say(&result.unwrap_or_else(|error| error.to_string()));
    }
    Ok(())
}

async fn execute(node: &Node<Text>, request: &str) -> Result<String, Error> {
    match request {
        "clear" => node.propose(&None).await?,
        "grow" => node.propose(&Some("x".repeat(5_000))).await?,
        _ => return Ok(node.read(|text| format!("{} bytes", text.0.len())).await?),
    }
    Ok("applied".to_owned())
}

const SETTINGS: &str = "FULL_DISK_SETTINGS";
const STORE: FileStoreConfig = FileStoreConfig { segment_bytes: 1 << 20 };
/// Longer than any delay on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(300);
