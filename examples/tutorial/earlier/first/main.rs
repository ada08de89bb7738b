mod routes;
mod state;

use clap::Parser;
use kontiki::{Node, runtime::Smol};
use kontiki_transport_tcp::ServerOptions;

use crate::{routes::routes, state::Leases};

#[derive(Parser)]
struct Options {
    #[command(flatten)]
    server: ServerOptions,
    /// The address for clients.
    #[arg(long)]
    http: String,
}

fn main() -> Result<(), kontiki::Error> {
    tracing_subscriber::fmt().without_time().with_target(false).init();
    smol::block_on(run(Options::parse()))
}

async fn run(options: Options) -> Result<(), kontiki::Error> {
    let builder = Node::builder(Smol::new(), Leases::default());
    let node = options.server.apply(builder).start().await?;
    let signal = kontiki::shutdown_signal()?; // Ctrl-C or SIGTERM

    let service = node.http_service(&options.http).routes(routes);
    let service = service.bind().await?;
    println!("process {} serves http://{}", std::process::id(), options.http);
    Ok(service.run_until(signal).await?)
}
