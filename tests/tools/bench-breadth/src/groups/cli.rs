//! The group `cli`: the `kontiki` binary, from the start of its process to its exit.

use std::path::{Path, PathBuf};
use std::process::Command;

use kontiki::BoxError;
use kontiki::operator::AllowAll;
use tempfile::TempDir;

use crate::closed_loop::ClosedLoop;
use crate::cluster::StoreCluster;
use crate::{store, timed};

pub(super) async fn run(program: &Path) -> Result<(), BoxError> {
    let cluster = StoreCluster::start().await?;
    let leader = cluster.leader()?;
    let service = leader.http_service("127.0.0.1:0").operator_api(AllowAll::new()).bind().await?;
    let directory = TempDir::with_prefix("breadth-cli-")?;
    let cli = Cli {
        program: std::path::absolute(program)?,
        url: format!("http://{}", service.local_address()),
        directory: directory.path().to_owned(),
    };

    for line in ["status", "operator raft list-peers"] {
        let row = ClosedLoop::new(format!("kontiki {line}"), 1);
        row.run(cli.clone(), move |cli, _| async move { cli.execute(line).await }).await;
    }

    for keys in [10_000, 300_000] {
        store::fill(&leader, keys).await?;
        let name = format!("kontiki operator snapshot save, {keys} keys");
        timed::once(&name, cli.execute(&format!("operator snapshot save {keys}.snap"))).await?;
    }

    drop(service);
    cluster.stop().await
}

/// The binary, and the server that it uses.
#[derive(Clone)]
struct Cli {
    program: PathBuf,
    url: String,
    /// The working directory, which receives the backups.
    directory: PathBuf,
}

impl Cli {
    /// Runs the binary with the words of `line`. If it fails, the error contains its output.
    async fn execute(&self, line: &str) -> Result<(), BoxError> {
        let mut command = Command::new(&self.program);
        command.args(line.split(' ')).args(["--address", &self.url]).current_dir(&self.directory);
        // The user's settings belong to another cluster.
        for variable in ["NOMAD_CACERT", "NOMAD_REGION", "NOMAD_TOKEN"] {
            command.env_remove(variable);
        }

        // This thread pool works with every runtime.
        let output = smol::unblock(move || command.output()).await;
        let output = output.map_err(|error| format!("{}: {error}", self.program.display()))?;
        if !output.status.success() {
            let text = [output.stdout, output.stderr].concat();
            return Err(format!("{}: {:?}", output.status, String::from_utf8_lossy(&text)).into());
        }
        Ok(())
    }
}
