//! A reservation service on smol. Clients hold a seat, and the hold expires unless they book it in
//! time. A long poll waits for a free seat. `apply` only records that a confirmation is due, and a
//! task of the leader sends it.
//!
//! Start three servers, each in its own terminal, with `N` set to 1, 2 and 3:
//!
//! ```sh
//! OPERATOR_TOKEN=secret cargo run --package seats -- --data-dir target/seats/$N \
//!     --http 127.0.0.1:800$N --peer-listen 127.0.0.1:700$N \
//!     --cluster 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003
//! ```
//!
//! ```sh
//! curl -d '["ann", 10]' 127.0.0.1:8001/seats/7/hold   # for ten seconds
//! curl 127.0.0.1:8002/seats/7                         # {"Held":{"seconds_left":9}}
//! curl 127.0.0.1:8003/seats/7/free                    # true, when the hold has expired
//! curl -d '["bob", 600]' 127.0.0.1:8003/seats/7/hold
//! curl -d '"bob"' 127.0.0.1:8001/seats/7/book         # the leader prints the confirmation
//! ```
//!
//! To start your own service from this one, copy the directory, and change the paths in its
//! `Cargo.toml` to your clone of kontiki. `tests/seats.rs` runs the state through the conformance
//! tests and the simulator, with one function for random commands.

mod state;

use std::time::Duration;

use clap::Parser;
use kontiki::service::{HttpError, HttpResult, Request, StatusCode, json, read_json};
use kontiki::{Node, ReadError, operator::TokenList, runtime::Smol};
use kontiki_transport_tcp::ServerOptions;
use state::{Command, Seats, View};

#[derive(Parser)]
struct Options {
    #[command(flatten)]
    server: ServerOptions,
    /// The address for clients and operators.
    #[arg(long, default_value = "127.0.0.1:8080")]
    http: String,
    /// The token for the operator API and the console.
    #[arg(long, env = "OPERATOR_TOKEN", hide_env_values = true)]
    token: Option<String>,
}

fn main() -> Result<(), kontiki::Error> {
    tracing_subscriber::fmt::init();
    let Options { server, http, token } = Options::parse();
    smol::block_on(async {
        let node = server.apply(Node::builder(Smol::new(), Seats::default()));
        let node = node.exactly_once().start().await?;
        // Until this call, Ctrl-C ends the process at once, even during a long start.
        let signal = kontiki::shutdown_signal()?;
        node.spawn_while_leading(|node, _| confirm_bookings(node));
        let service = node.http_service(http).routes(routes);
        let service = service.operator_api(TokenList::new(token));
        Ok(service.bind().await?.run_until(signal).await?)
    })
}

async fn routes(node: Node<Seats>, request: Request) -> HttpResult {
    let path: Vec<&str> = request.uri().path().split('/').collect();
    let ["", "seats", seat, ref action @ ..] = path[..] else { return Err(HttpError::not_found()) };
    let seat = seat.parse().map_err(HttpError::bad_request)?;

    let view = |seats: &Seats| seats.view(seat, node.log_time());
    let command = match (request.method().as_str(), action) {
        ("GET", []) => return json(&node.read(view).await?),
        ("GET", ["free"]) => {
            let is_free = |seats: &Seats| (view(seats) == View::Free).then_some(());
            return match node.wait_until(Duration::from_secs(30), is_free).await {
                Err(ReadError::ConditionNotMet) => json(&false),
                result => json(&result.map(|()| true)?),
            };
        }
        ("POST", ["hold"]) => {
            let (by, seconds) = read_json(request).await?;
            Command::Hold { seat, by, seconds }
        }
        ("POST", ["book"]) => Command::Book { seat, by: read_json(request).await? },
        _ => return Err(HttpError::not_found()),
    };

    node.propose(&command).await?.map_err(|reason| HttpError::new(StatusCode::CONFLICT, reason))?;
    json(&"ok")
}

/// Runs on the leader. After a failure, the next leader may repeat a confirmation.
async fn confirm_bookings(node: Node<Seats>) {
    loop {
        if let Ok((seat, owner)) = node.wait_until(Duration::MAX, Seats::unconfirmed).await {
            println!("seat {seat} is booked for {owner:?}"); // A real service would send a mail.
            if node.propose(&Command::Confirmed { seat }).await.is_ok() {
                continue;
            }
        }
        smol::Timer::after(Duration::from_secs(1)).await;
    }
}
