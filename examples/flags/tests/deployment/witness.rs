//! Two servers with a witness.

use std::sync::Arc;

use kontiki::http::{Server, ServerConfig, WitnessHandler};
use kontiki::runtime::Tokio;
use kontiki::witness::MemoryWitness;

use crate::machine::Machine;
use crate::process::{Request, TOKEN};
use crate::with_timeout;

#[test]
fn pair_continues_with_a_shared_directory() {
    let directory = tempfile::tempdir().unwrap();
    with_timeout(stop_one_server(directory.path().to_str().unwrap()));
}

#[test]
fn pair_continues_with_a_url_and_a_token() {
    let tokio = tokio::runtime::Runtime::new().unwrap();
    let runtime = Arc::new(Tokio::new(tokio.handle().clone()));
    let handler = Arc::new(WitnessHandler::new(MemoryWitness::new()).with_token(WITNESS_TOKEN));
    let config = ServerConfig::default();
    let store = Server::bind(runtime.clone(), runtime, "127.0.0.1:0", handler, config);
    let store = tokio.block_on(store).unwrap();
    with_timeout(stop_one_server(&format!("http://{}", store.local_address())));
}

async fn stop_one_server(witness: &str) {
    let machines = Machine::network(["db-1", "db-2"]);
    let options = [
        "--data=/data",
        "--http=0.0.0.0:8080",
        "--listen=0.0.0.0:4647",
        "--cluster=db-1:4647,db-2:4647",
        "--witness-token-file=/token",
    ];
    let mut processes = Vec::new();
    for machine in &machines {
        machine.write("/token", format!("{WITNESS_TOKEN}\n"));
        let mut launch = machine.launch(&options, &[("FLAGS_OPERATOR_TOKEN", TOKEN)]);
        launch.arguments.push(format!("--witness={witness}"));
        processes.push(launch.start().serving().await);
    }
    let request = |n: usize, path| Request::new(&machines[n].address(8080), path);
    request(1, "/ready").succeed().await;
    request(1, "/v1/kontiki/may-stop?wait=10s").token(TOKEN).succeed().await;
    processes.pop().unwrap().terminate().await;
    request(0, "/flags/dark-mode").put("true").succeed().await;
    request(0, "/ready").succeed().await;
}

const WITNESS_TOKEN: &str = "token-of-the-witness";
