//! Each option of the service has an effect.

use futures::io::AsyncReadExt as _;
use kontiki::Node;
use kontiki::http::{Body, Client, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig};
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{Net as _, Runtime as _};
use kontiki::service::{HttpServiceBuilder, json};
use kontiki::tls::{Tls, https_client};

use super::{SECOND, Sum, builder, in_sim, pause, routes, send};
use crate::certificates::Authority;

async fn service(sim: &Sim) -> HttpServiceBuilder<Node<Sum>> {
    let node = builder(sim, 1).single_server().start().await.unwrap();
    node.ready(30 * SECOND).await.unwrap();
    node.http_service(ADDRESS).routes(routes)
}

#[test]
fn untyped_handle_serves_its_routes_until_the_shutdown() {
    in_sim(async |sim| {
        let node = builder(&sim, 1).single_server().start().await.unwrap();
        let service = node.raft().http_service(ADDRESS);
        let service = service.routes(|raft, _| async move { json(&raft.address()) });
        let service = service.bind().await.unwrap();

        assert_eq!(service.local_address(), ADDRESS);
        assert_eq!(send(&sim, 1, "GET /address", "").await, (200, "\"host-1:1\"".to_owned()));

        service.shutdown().await.unwrap();
        assert!(node.status().stop_reason.is_some());
    });
}

#[test]
fn certificate_or_own_sockets_enable_https() {
    for has_own_sockets in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let names = vec!["n1.flags".to_owned(), "host-1".to_owned()];
        Authority::new("a test").unwrap().issue(directory.path(), names, 2099).unwrap();
        let tls = Tls::new("flags", directory.path());
        let authority = directory.path().join("ca.crt");

        in_sim(async move |sim| {
            let service = match has_own_sockets {
                true => service(&sim).await.over(tls.wrap_for_clients(sim.process(1)).unwrap()),
                false => service(&sim).await.tls(tls),
            };
            let _running = service.bind().await.unwrap();

            let net = https_client(sim.process(0), &authority).unwrap();
            let client = Client::new(sim.process(0), net);
            let request = http::Request::get("/live").body(Body::empty()).unwrap();
            assert_eq!(client.send(ADDRESS, request, 100).await.unwrap().status(), 200);
        });
    }
}

#[test]
fn operator_api_reports_the_configured_region() {
    in_sim(async |sim| {
        let config = ApiConfig { region: "north".to_owned(), ..ApiConfig::default() };
        let service = service(&sim).await.operator_api(AllowAll::new()).api_config(config);
        let _running = service.bind().await.unwrap();

        let (_, members) = send(&sim, 1, "GET /v1/agent/members", "").await;
        assert!(members.contains("north"), "{members}");
    });
}

#[test]
fn idle_timeout_or_long_header_timeout_determines_when_a_connection_closes() {
    for uses_config in [false, true] {
        in_sim(async move |sim| {
            let timeout = 150 * SECOND;
            let config = ServerConfig { header_timeout: timeout, ..ServerConfig::default() };
            let service = match uses_config {
                true => service(&sim).await.server_config(config),
                false => service(&sim).await.idle_timeout(timeout),
            };
            let _running = service.bind().await.unwrap();

            let began = sim.elapsed();
            let mut stream = sim.process(0).dial(ADDRESS).await.unwrap();
            drop(stream.read_to_end(&mut Vec::new()).await);
            let took = sim.elapsed() - began;
            assert!(took.abs_diff(timeout) < 2 * SECOND, "{took:?}");
        });
    }
}

#[test]
fn drain_timeout_limits_the_waits_for_writes_and_for_responses() {
    in_sim(async |sim| {
        let service = service(&sim).await.drain_timeout(SECOND).bind().await.unwrap();
        let client = sim.clone();
        let request = async move { drop(send(&client, 1, "POST /hang", "").await) };
        sim.process(0).spawn(Box::pin(request));
        pause(&sim, SECOND).await;

        let began = sim.elapsed();
        service.shutdown().await.unwrap();
        assert_eq!((sim.elapsed() - began).as_secs(), 2);
    });
}

const ADDRESS: &str = "host-1:80";
