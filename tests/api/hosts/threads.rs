//! Each open directory has two threads on a real machine, so a group must open none.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kontiki::GroupId;
use kontiki::host::{Host, Kind};

use super::Counter;
use crate::disk_faults::STORE;
use crate::like_real::LikeReal;
use crate::machines::{LIMIT, run};

#[test]
fn groups_open_no_directories() {
    run(|machines| async move {
        let runtime = LikeReal::new(machines.sim.process(1));
        let opened = Arc::clone(&runtime.opened_directories);
        let builder = Host::builder(runtime)
            .data_dir("data")
            .store_config(STORE)
            .transport(machines.transport(1))
            .kind(Kind::new("counter", |_| Counter::default()));
        let host = builder.single_server().start().await.unwrap();
        host.ready(LIMIT).await.unwrap();

        let before = opened.load(Ordering::Relaxed);
        for id in (1..=3).map(GroupId) {
            host.create(id, "counter").await.unwrap();
            host.node::<Counter>(id).unwrap().propose(&1).await.unwrap();
        }
        assert_eq!(opened.load(Ordering::Relaxed), before);
    });
}
