//! A store that permits one write per second for each name, as Cloudflare R2 documents it.

use std::collections::BTreeMap;

use kontiki::runtime::sim::Sim;

use super::*;

/// Replacements with a wrong condition count as writes, too.
#[derive(Clone)]
struct Limited {
    objects: MemoryWitness,
    sim: Sim,
    written_at: Arc<Mutex<BTreeMap<String, Duration>>>,
}

#[async_trait]
impl Witness for Limited {
    async fn read(&self, name: &str) -> io::Result<Option<(Bytes, String)>> {
        self.objects.read(name).await
    }

    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool> {
        let now = self.sim.elapsed();
        if self.written_at.lock().unwrap().get(name).is_some_and(|at| now < *at + SECOND) {
            return Err(io::Error::other("429 Too Many Requests"));
        }
        self.written_at.lock().unwrap().insert(name.to_owned(), now);
        self.objects.replace(name, tag, content).await
    }
}

#[test]
fn pair_gets_a_witness_in_a_store_with_a_rate_limit() {
    run(|machines| async move {
        let (objects, sim) = (MemoryWitness::new(), machines.sim.clone());
        let store = Limited { objects, sim, written_at: Arc::default() };
        let nodes =
            join_all([1, 2].map(|n| start(machines.of_pair(n).witness(store.clone())))).await;
        join_all(nodes.iter().map(|node| until(node, WitnessStatus::Ready))).await;
        let failed = leader(&nodes);
        machines.sim.kill(failed);
        assert_eq!(write(&nodes[2 - failed as usize]).await, 1);
    });
}
