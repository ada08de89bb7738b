//! A node on the application's own executor of smol, beside tasks that are not `Send`. The global
//! executor never starts.

use std::{cell::Cell, rc::Rc, sync::Arc};

use kontiki::{LogId, Node, runtime::Smol};
use kontiki_transport_tcp::Tcp;
use smol::{Executor, LocalExecutor};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl kontiki::State for Counter {
    type Command = u64;
    type Response = ();

    fn apply(&mut self, _at: LogId, add: u64) {
        self.0 += add;
    }
}

fn main() -> Result<(), kontiki::Error> {
    let executor = Arc::new(Executor::new());
    let local = LocalExecutor::new();
    let application = async {
        let builder = Node::builder(Smol::on(Arc::clone(&executor)), Counter::default());
        let builder = builder.in_memory().transport(Tcp::listen("127.0.0.1:0"));
        let node = builder.single_server().start().await?;
        node.propose(&5).await?;

        let cache = Rc::new(Cell::new(0));
        let reader = node.clone();
        let copy = Rc::clone(&cache);
        local.spawn(async move { reader.read(|counter| copy.set(counter.0)).await }).await?;
        println!("the counter is {}", cache.get());

        // The node works only while its executor runs, so the shutdown belongs inside `run`.
        Ok(node.shutdown().await?)
    };
    smol::block_on(local.run(executor.run(application)))
}
