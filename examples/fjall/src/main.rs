//! A key-value service whose data is in fjall. `docs/guide/own_database.md` in kontiki's repository
//! explains it.
//!
//! ```sh
//! curl localhost:8080/put -d '{"key": "a/1", "value": "x", "if_version": 0, "ttl_ms": 60000}'
//! curl -X GET localhost:8080/scan -d '{"prefix": "a/"}'
//! curl localhost:8080/watch/POSITION
//! ```

mod store;

use std::{path::PathBuf, time::Duration};

use clap::Parser;
use kontiki::service::{HttpError, HttpResult, Request, StatusCode, json, read_json};
use kontiki::{BoxError, Raft, operator::TokenList, runtime::Smol};
use kontiki_transport_tcp::ServerOptions;
use smol::future::FutureExt as _;
use store::{Put, Reply, Store};

#[derive(Parser)]
struct Options {
    #[command(flatten)]
    server: ServerOptions,
    /// The directory of the database, which may have data from before kontiki.
    #[arg(long)]
    database: PathBuf,
    /// The address for clients and operators.
    #[arg(long, default_value = "127.0.0.1:8080")]
    http: String,
    /// The token for the operator API and the console.
    #[arg(long, env = "OPERATOR_TOKEN", hide_env_values = true)]
    token: Option<String>,
}

#[derive(Default, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Scan {
    prefix: String,
    /// The last key of the previous page.
    after: String,
}

fn main() -> Result<(), kontiki::Error> {
    tracing_subscriber::fmt::init();
    let Options { server, database, http, token } = Options::parse();

    // fjall would create files that all users of the machine can read.
    let mut directory = std::fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut directory, 0o700);
    directory.recursive(true).create(&database)?;
    let store = Store::open(database)?;

    smol::block_on(async {
        let raft = server.apply(Raft::builder(Smol::new(), store.machine()));
        let raft = raft.exactly_once().start().await?;
        // Until this call, Ctrl-C ends the process at once, even during a long start.
        let signal = kontiki::shutdown_signal()?;

        let routes = move |raft, request| routes(raft, store.clone(), request);
        let service = raft.http_service(http).routes(routes);
        let service = service.operator_api(TokenList::new(token));
        Ok(service.bind().await?.run_until(signal).await?)
    })
}

async fn routes(raft: Raft, store: Store, request: Request) -> HttpResult {
    let path: Vec<&str> = request.uri().path().split('/').collect();
    match (request.method().as_str(), &path[1..]) {
        ("POST", ["put"]) => put(&raft, &read_json(request).await?).await,
        ("GET", ["scan"]) => {
            let Scan { prefix, after } = read_json(request).await?;
            let applied = raft.ensure_linearizable().await?;
            let scan = move || store.scan(&prefix, &after, MAX_PAGE_ENTRIES);
            let mut page = smol::unblock(scan).await?;

            // After a disaster recovery, no watch can begin at the last change of the store.
            page.position = page.position.max(applied);
            json(&page)
        }
        ("GET", ["watch", after]) => {
            watch(&raft, &store, after.parse().map_err(HttpError::bad_request)?).await
        }
        _ => Err(HttpError::not_found()),
    }
}

async fn put(raft: &Raft, put: &Put) -> HttpResult {
    let applied = raft.propose(serde_json::to_vec(put).map_err(BoxError::from)?).await?;
    let reply: Reply = serde_json::from_slice(&applied.response).map_err(BoxError::from)?;

    let mut response = json(&reply)?;
    *response.status_mut() = match reply {
        Reply::Conflict { .. } => StatusCode::CONFLICT,
        Reply::InvalidKey => StatusCode::BAD_REQUEST,
        Reply::Stored { .. } => StatusCode::OK,
    };
    Ok(response)
}

/// A long poll for the next change. The client continues at any server, with the new position.
/// After status 410, it must scan again.
async fn watch(raft: &Raft, store: &Store, after: u64) -> HttpResult {
    let timeout = async {
        smol::Timer::after(Duration::from_secs(30)).await;
        None
    };
    let next = store.changes.subscribe(raft, after).next().or(timeout).await.transpose()?;
    let (position, entries) = match next {
        Some(change) => (change.position, change.events),
        None => (after, Vec::new()),
    };
    json(&store::Page { entries, position })
}

const MAX_PAGE_ENTRIES: usize = 1_000;
