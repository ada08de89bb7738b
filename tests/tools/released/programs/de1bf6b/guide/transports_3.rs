fn example() {
    use std::sync::Arc;

    use kontiki::runtime::{Runtime, Smol};
    use kontiki::transport::Bind as _;
    use kontiki_conformance::{self as conformance, Fixture, Server, TransportFixture};
    use kontiki_transport_tcp::Tcp;

    /// One network with any number of servers.
    struct Network;

    impl Fixture for Network {}

    #[async_trait::async_trait]
    impl TransportFixture for Network {
        fn runtime(&self) -> Arc<dyn Runtime> {
            Arc::new(Smol::new())
        }

        async fn server(&self) -> Server {
            let settings = Box::new(Tcp::listen("127.0.0.1:0")); // Your transport.
            let bound = settings.bind(self.runtime(), Arc::new(Smol::new())).await;
            let bound = bound.expect("there is a free port");
            Server { transport: bound.transport, address: bound.address }
        }

        fn unreachable_address(&self) -> String {
            "127.0.0.1:9".to_owned()
        }
    }

    // In a test module, `kontiki_conformance::transport_tests!(Network);`
    // creates a test for each case.
    let name = "message_arrives_unchanged";
    conformance::run_case(conformance::transport::CASES, name, Arc::new(Network));
}
