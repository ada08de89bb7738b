//! Secrets and settings.

use kontiki::runtime::BoxFuture;
use kontiki::transport::Bind;
use kontiki::{Chain, Node};
use kontiki_transport_grpc::Grpc;

use crate::SECRET;
use crate::secrets::{Settings, secret_tests};
use crate::simulated::{in_sim, serve};

secret_tests!(open);

fn open(settings: Settings) -> BoxFuture<'static, Box<dyn Bind>> {
    Box::pin(async move {
        let grpc = settings.secret.map_or_else(Grpc::without_secret, Grpc::new);
        serve(&settings.process, &settings.listen, grpc.service()).await;
        Box::new(grpc.advertise(settings.advertise)) as _
    })
}

/// No tonic server runs, so nothing is reachable.
#[tokio::test]
async fn start_needs_a_secret_or_trust_even_on_loopback() {
    let start = |grpc: Grpc| {
        let builder = Node::builder(kontiki::runtime::Tokio::current(), ()).in_memory();
        builder.transport(grpc.advertise("127.0.0.1:1")).single_server().start()
    };

    let error = Chain(&start(Grpc::without_secret()).await.unwrap_err()).to_string();
    assert!(error.contains("`trust_network`"), "{error}");
    start(Grpc::without_secret().trust_network()).await.unwrap();
    start(Grpc::new(SECRET)).await.unwrap();
}

#[test]
fn invalid_settings_prevent_the_start() {
    for (grpc, reason) in [
        (Grpc::new("short").advertise("a:1"), "at least 16 random bytes"),
        (Grpc::new(SECRET), "`Grpc::advertise`"),
        (Grpc::new(SECRET).advertise("http://a:1"), "`Grpc::advertise`"),
        (Grpc::new(SECRET).advertise("0.0.0.0:1"), "servers cannot connect to"),
        (Grpc::new(SECRET).advertise("a b:1"), "invalid URI"),
    ] {
        in_sim(async move |sim| {
            let builder = Node::builder(sim.process(1), ()).in_memory().transport(grpc);
            let error = Chain(&builder.single_server().start().await.unwrap_err()).to_string();
            assert!(error.contains(reason), "{error}");
        });
    }
}
