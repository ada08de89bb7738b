//! A new release proposes a command that the old servers cannot decode.

use kontiki::{LogId, State, StopReason};
use serde::{Deserialize, Serialize};

use crate::machines::{SECOND, run, start};

#[derive(Clone, Default, Deserialize, Serialize)]
struct Old(u64);

impl State for Old {
    type Command = u64;
    type Response = ();

    fn apply(&mut self, _: LogId, _: u64) {
        self.0 += 1;
    }
}

#[derive(Clone, Default, Deserialize, Serialize)]
struct New<const VERSION: u32>(u64);

impl<const VERSION: u32> State for New<VERSION> {
    const VERSION: u32 = VERSION;
    type Command = i64;
    type Response = ();

    /// The mistake: negative numbers are new.
    fn needs(_: &i64) -> u32 {
        1
    }

    fn apply(&mut self, _: LogId, _: i64) {
        self.0 += 1;
    }
}

/// Stops two old servers, and lets `check` examine their errors. Then follows the advice.
fn stop_old_servers<const VERSION: u32>(check: fn(&str)) {
    run(|machines| async move {
        let mut old = machines.three::<Old>().await;
        old.remove(0).shutdown().await.unwrap();
        let new = start(machines.member(1, New::<VERSION>(0))).await;
        machines.pause(5 * SECOND).await;
        let _ = new.propose(&-1).await;
        let reason = old[0].stopped().await;
        assert!(matches!(reason, StopReason::StateMachine(_)), "{reason}");
        check(&reason.to_string());
        // A supervisor starts the old release again.
        machines.sim.kill(2);
        match machines.member(2, Old(0)).start().await {
            Ok(again) => check(&again.stopped().await.to_string()),
            Err(error) => check(&error.to_string()),
        }
        (2..=3).for_each(|n| machines.sim.kill(n));
        let upgraded = start(machines.member(2, New::<VERSION>(0))).await;
        assert_eq!(upgraded.read(|state| state.0).await, Ok(1));
    });
}

#[test]
fn error_says_to_finish_the_upgrade() {
    stop_old_servers::<2>(|text| {
        assert!(
            text.contains("supports version 2") && text.contains("finish the upgrade"),
            "{text}"
        );
        assert!(!text.contains("--skip"), "{text}");
    });
}

#[test]
fn error_names_the_upgrade_first_if_the_version_was_not_increased() {
    stop_old_servers::<1>(|text| {
        let (before, _) = text.split_once("--skip").unwrap();
        assert!(before.contains("finish the upgrade"), "{text}");
    });
}
