//! The advertised address and the configuration of each transport.

use std::sync::Arc;

use kontiki::runtime::Smol;
use kontiki::tls::Tls;
use kontiki::transport::{Bind, Bound};
use kontiki_transport_http::Http;
use kontiki_transport_quic::Quic;
use kontiki_transport_tcp::{ServerOptions, TcpConfig};

use crate::certificates::Authority;
use crate::machines::run;

pub(super) fn config() -> TcpConfig {
    TcpConfig { max_message_bytes: 1_000, ..TcpConfig::default() }
}

/// Checks that a transport uses [`ADVERTISED`] and [`config`].
pub(super) fn check(bound: &Bound) {
    assert_eq!(bound.address, ADVERTISED);
    assert!(bound.transport.check(ADVERTISED, 1_000).is_ok());
    assert!(bound.transport.check(ADVERTISED, 1_001).is_err());
}

#[test]
fn tcp_and_http_use_their_options() {
    let mut options = ServerOptions::default();
    options.peer_listen = Some("127.0.0.1:7001".to_owned());
    options.peer_advertise = Some(ADVERTISED.to_owned());
    let tcp = options.tcp().config(config());
    let http = Http::new("the secret of the test").advertise(ADVERTISED).config(config());

    run(|machines| async move {
        let process = machines.sim.process(1);
        check(&Box::new(tcp).bind(process.clone(), process.clone()).await.unwrap());
        check(&Box::new(http).bind(process.clone(), process).await.unwrap());
    });
}

#[test]
fn quic_uses_its_options() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new("a test").unwrap();
    authority.issue(directory.path(), vec!["n1.flags".to_owned()], 2099).unwrap();
    let tls = Tls::new("flags", directory.path());
    let quic = Quic::listen("127.0.0.1:0", tls).advertise(ADVERTISED).config(config());

    let runtime = Arc::new(Smol::new());
    check(&smol::block_on(Box::new(quic).bind(runtime.clone(), runtime)).unwrap());
}

/// No test connects to this address.
pub(super) const ADVERTISED: &str = "proxy.invalid:1";
