//! Stores for a witness.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use http::{Method, Request};
use kontiki::Bytes;
use kontiki::http::{
    Body, ClientAddress, Handler as _, HttpWitness, Server, ServerConfig, WitnessHandler,
};
use kontiki::runtime::{BoxFuture, Smol};
use kontiki::witness::{MemoryWitness, SharedFolder, Witness};
use kontiki_conformance::{Fixture, TestRuntime, Violation, WitnessFixture};

struct Connect(Box<dyn Fn() -> Arc<dyn Witness> + Send + Sync>, TestRuntime);

impl Fixture for Connect {
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        kontiki_conformance::block_on(self.1.run(case))
    }
}

impl WitnessFixture for Connect {
    fn witness(&self) -> Arc<dyn Witness> {
        (self.0)()
    }
}

fn connect<W: Witness>(client: impl Fn() -> W + Send + Sync + 'static) -> Connect {
    Connect(Box::new(move || Arc::new(client())), TestRuntime::new(Smol::new()))
}

mod memory {
    fn fixture() -> super::Connect {
        let store = super::MemoryWitness::new();
        super::connect(move || store.clone())
    }

    kontiki_conformance::witness_tests!(fixture());
}

mod shared_folder {
    fn fixture() -> super::Connect {
        let folder = tempfile::tempdir().unwrap();
        super::connect(move || super::SharedFolder::new(folder.path()))
    }

    kontiki_conformance::witness_tests!(fixture());
}

mod over_http {
    use super::*;

    fn fixture() -> Connect {
        let (folder, clock) = (tempfile::tempdir().unwrap(), TestRuntime::new(Smol::new()));
        let (runtime, client) = (Arc::new(clock.clone()), clock.clone());
        let handler =
            Arc::new(WitnessHandler::new(SharedFolder::new(folder.path())).with_token("t"));
        let config = ServerConfig::default();
        let server = Server::bind(runtime.clone(), runtime, "127.0.0.1:0", handler, config);
        let both = (smol::block_on(server).unwrap(), folder);
        let Connect(connect, _) = connect(move || {
            let (server, _folder) = &both;
            let url = format!("http://{}", server.local_address());
            HttpWitness::new(client.clone(), &url).unwrap().with_token("t")
        });
        Connect(connect, clock)
    }

    kontiki_conformance::witness_tests!(fixture());

    #[test]
    fn no_response_may_be_cached() {
        let store = MemoryWitness::new();
        assert!(smol::block_on(store.replace("a", None, Bytes::new())).unwrap());
        let handler = WitnessHandler::new(store);
        for (path, status) in [("/a", 200), ("/b", 404), ("/", 400)] {
            let request = Request::get(path).extension(ClientAddress("127.0.0.1:1".to_owned()));
            let response = smol::block_on(handler.handle(request.body(Body::empty()).unwrap()));
            assert_eq!(response.status(), status);
            assert_eq!(response.headers()["cache-control"], "no-store");
        }
    }

    #[test]
    fn without_a_token_only_this_machine_is_served() {
        let handler = WitnessHandler::new(MemoryWitness::new());
        for (client, status) in [(Some("192.0.2.1:1"), 403), (None, 403), (Some("[::1]:1"), 204)] {
            let mut request = Request::put("/a").header("if-none-match", "*");
            if let Some(address) = client {
                request = request.extension(ClientAddress(address.to_owned()));
            }

            let response = smol::block_on(handler.handle(request.body("text".into()).unwrap()));
            assert_eq!(response.status(), status, "{client:?}");
        }
    }

    #[test]
    fn bad_requests_change_nothing() {
        let store = MemoryWitness::new();
        let handler = WitnessHandler::new(store.clone()).with_token("t");
        let (token, new) = (("authorization", "Bearer t"), ("if-none-match", "*"));
        let cases = [
            (Method::PUT, "/a", [new, ("authorization", "Bearer u")], 1, 403),
            (Method::GET, "/a", [new, ("accept", "*/*")], 0, 403),
            (Method::PUT, "/../a", [new, token], 1, 400),
            (Method::PUT, "/a", [("accept", "*/*"), token], 1, 428),
            (Method::PUT, "/a", [("if-match", "*"), token], 1, 412),
            (Method::PUT, "/a", [new, token], 4_097, 413),
            (Method::DELETE, "/a", [new, token], 0, 405),
        ];
        for (method, path, [first, second], bytes, status) in cases {
            let head = Request::builder().method(method).uri(path);
            let head = head.header(first.0, first.1).header(second.0, second.1);
            let request = head.body(Body::from(vec![0; bytes])).unwrap();
            assert_eq!(smol::block_on(handler.handle(request)).status(), status);
        }
        assert_eq!(smol::block_on(store.read("a")).unwrap(), None);
    }
}

/// Checks the condition, and writes later.
#[derive(Clone, Default)]
struct Racing(MemoryWitness);

#[async_trait]
impl Witness for Racing {
    async fn read(&self, name: &str) -> io::Result<Option<(Bytes, String)>> {
        self.0.read(name).await
    }

    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool> {
        let current = async || self.0.read(name).await.unwrap().map(|(_, tag)| tag);
        if current().await.as_deref() != tag {
            return Ok(false);
        }
        smol::future::yield_now().await;
        self.0.replace(name, current().await.as_deref(), content).await
    }
}

#[test]
fn store_without_an_atomic_replacement_fails() {
    let fails = |case: &&kontiki_conformance::Case<dyn WitnessFixture>| {
        let store = Racing::default();
        let fixture: Arc<dyn WitnessFixture> = Arc::new(connect(move || store.clone()));
        case.check(&fixture).is_err()
    };
    let failed = kontiki_conformance::witness::CASES.iter().filter(fails).map(|case| case.name());
    assert_eq!(failed.collect::<Vec<_>>(), ["eight_writers_lose_nothing"]);
}
