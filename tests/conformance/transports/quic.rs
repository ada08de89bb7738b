//! QUIC has its own sockets, so the cases that inject faults into `Net` do not apply.

use kontiki::transport::Bind as _;
use kontiki_transport_quic::Quic;

use super::*;

fn with_quic(real: Real) -> Real {
    fn bind(real: &Real) -> BoxFuture<'_, Server> {
        Box::pin(async {
            let quic = Quic::listen(ANY, crate::tls::certificate()).config(short_timeouts());
            let net = Arc::new(real.runtime.clone());
            let bound = Box::new(quic).bind(real.runtime(), net).await.unwrap();
            Server { transport: bound.transport, address: bound.address }
        })
    }
    Real { bind, uses_net: false, ..real }
}

mod smol {
    use super::*;
    kontiki_conformance::transport_tests!(with_quic(Real::on(Smol::new())));
}

mod async_std {
    use super::*;
    kontiki_conformance::transport_tests!(with_quic(Real::on(AsyncStd::new())));
}

mod tokio {
    use super::*;
    kontiki_conformance::transport_tests!(with_quic(Real::on_tokio()));
}
