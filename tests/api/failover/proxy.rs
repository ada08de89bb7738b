//! A proxy in front of all servers.

use std::pin::pin;

use futures::future::select;
use futures::io::{AsyncReadExt as _, copy};
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{Net as _, Runtime as _};

use super::port;

/// The process of the proxy.
const PROXY: u64 = 9;

pub(super) fn proxied(n: u64) -> String {
    format!("proxy:{n}")
}

/// Resets all connections through the proxy, and accepts new ones at once.
pub(super) async fn reload(sim: &Sim) {
    sim.kill(PROXY);
    for n in 1..=3 {
        let process = sim.process(PROXY);
        let mut listener = process.listen(&proxied(n)).await.unwrap();
        sim.process(PROXY).spawn(Box::pin(async move {
            while let Ok((near, _)) = listener.accept().await {
                let Ok(far) = process.dial(&port(n)).await else { continue };
                process.spawn(Box::pin(async move {
                    let ((from_near, mut to_near), (from_far, mut to_far)) =
                        (near.split(), far.split());
                    select(pin!(copy(from_near, &mut to_far)), pin!(copy(from_far, &mut to_near)))
                        .await;
                }));
            }
        }));
    }
}
