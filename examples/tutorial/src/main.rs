mod routes;
mod state;
#[cfg(test)]
mod tests;

use std::{env, process};

use kontiki::operator::TokenList;
use kontiki::{Node, runtime::Smol};
use kontiki_transport_tcp::Tcp;

use crate::{routes::routes, state::Leases};

fn main() -> Result<(), kontiki::Error> {
    tracing_subscriber::fmt().without_time().with_target(false).init();
    smol::block_on(run())
}

async fn run() -> Result<(), kontiki::Error> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [data_dir, http_address, raft_address, ..] = &args[..] else {
        return Err("usage: leases DATA_DIR HTTP_ADDRESS RAFT_ADDRESS...".into());
    };

    let node = Node::builder(Smol::new(), Leases::default())
        .data_dir(data_dir)
        .transport(Tcp::listen(raft_address))
        .cluster(&args[2..])
        .exactly_once()
        .start()
        .await?;
    let signal = kontiki::shutdown_signal()?; // Ctrl-C or SIGTERM

    let service = node.http_service(http_address).routes(routes);
    let tokens = TokenList::new(env::var("OPERATOR_TOKEN").ok());
    let service = service.operator_api(tokens).bind().await?;
    println!("process {} serves http://{http_address}", process::id());
    Ok(service.run_until(signal).await?)
}
