//! The configuration of the transport.

use kontiki::transport::Bind as _;
use kontiki_transport_grpc::{Grpc, TransportConfig};

use crate::SECRET;
use crate::simulated::in_sim;

#[test]
fn config_limits_the_size_of_messages() {
    in_sim(async |sim| {
        let config = TransportConfig { max_message_bytes: 1_000, ..TransportConfig::default() };
        let grpc = Grpc::new(SECRET).advertise("a:1").config(config);
        let bound = Box::new(grpc).bind(sim.process(1), sim.process(1)).await.unwrap();

        assert!(bound.transport.check("a:1", 1_000).is_ok());
        assert!(bound.transport.check("a:1", 1_001).is_err());
    });
}
