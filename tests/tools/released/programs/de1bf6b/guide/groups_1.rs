use std::{collections::BTreeMap, env, time::Duration};

use futures::future::try_join_all;
use kontiki::host::{GroupError, Host, Kind};
use kontiki::{GroupId, LogId, State, runtime::Tokio};
use kontiki_transport_tcp::Tcp;

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Flags(BTreeMap<String, bool>);

impl State for Flags {
    type Command = (String, bool);
    type Response = Option<bool>;

    fn apply(&mut self, _at: LogId, (name, value): (String, bool)) -> Option<bool> {
        self.0.insert(name, value)
    }
}

/// Creates a shard, unless another server or an earlier start has already done so.
async fn create(host: &Host, shard: GroupId) -> Result<(), GroupError> {
    match host.create(shard, "flags").await {
        Err(GroupError::Exists { .. }) => Ok(()),
        result => result,
    }
}

#[tokio::main]
async fn main() -> Result<(), kontiki::Error> {
    let servers: Vec<String> = env::args().skip(1).collect();
    let host = Host::builder(Tokio::current())
        .data_dir(format!("target/shards/{}", servers[0].replace(':', "-")))
        .transport(Tcp::listen(&servers[0]))
        .cluster(&servers)
        .exactly_once() // in every group
        .kind(Kind::new("flags", |_shard| Flags::default()))
        .start()
        .await?;
    let work = async {
        host.ready(Duration::from_secs(60)).await?;
        try_join_all((1..=64).map(|number| create(&host, GroupId(number)))).await?;
        let shard = host.node::<Flags>(GroupId(7))?;
        shard.propose(&("dark-mode".to_owned(), true)).await?;
        println!("dark mode: {}", shard.read(|flags| flags.0["dark-mode"]).await?);
        Err::<(), kontiki::Error>(host.stopped().await.into()) // runs until it fails
    };
    #[cfg(unix)] // Docker and systemd send SIGTERM
    let mut term = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    #[cfg(windows)]
    let mut term = tokio::signal::windows::ctrl_close()?;
    tokio::select! { end = work => end?, _ = tokio::signal::ctrl_c() => {}, _ = term.recv() => {} }
    Ok(host.shutdown().await?)
}
