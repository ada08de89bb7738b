//! A multi-group server with tokens of limited permissions, for the browser test of the console
//! (`tests/tools/console`). No example has either.

use std::future::pending;

use kontiki::Error;
use kontiki::host::{Host, Kind};
use kontiki::operator::{Permission, TokenList};
use kontiki::runtime::Smol;
use kontiki_examples::store::Store;
use kontiki_transport_tcp::Tcp;

/// Runs a server until it fails. It has these options of the example `kv`: `--name`, `--data`,
/// `--peer`, `--http` and `--cluster`.
pub(crate) fn run(words: &[&str]) -> Result<(), String> {
    smol::block_on(serve(words)).map_err(|error| error.to_string())
}

async fn serve(words: &[&str]) -> Result<(), Error> {
    let value = |name: &str| {
        let option = words.as_chunks::<2>().0.iter().find(|option| option[0] == name);
        option.map(|option| option[1]).ok_or_else(|| format!("{name} is required"))
    };

    let builder = Host::builder(Smol::new())
        .name(value("--name")?)
        .data_dir(value("--data")?)
        .transport(Tcp::listen(value("--peer")?))
        .cluster(value("--cluster")?.split(','))
        .kind(Kind::new("shard", |_| Store::new()));
    let host = builder.start().await?;

    let tokens = TokenList::new(None::<String>);
    tokens.replace([
        ("admin", Permission::Management),
        ("viewer", Permission::NodeRead),
        ("archivist", Permission::NodeRead),
        ("archivist", Permission::SnapshotSave),
    ]);
    let service = host.http_service(value("--http")?).operator_api(tokens).bind().await?;
    Ok(service.run_until(pending::<()>()).await?)
}
