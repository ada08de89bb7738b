fn example() {
    use std::collections::{BTreeMap, BTreeSet};
    use std::time::Duration;

    use kontiki::{LogId, LogTime, State};

    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Cache {
        values: BTreeMap<String, (String, LogTime)>,
        by_end: BTreeSet<(LogTime, String)>,
    }

    impl State for Cache {
        type Command = (String, String, Duration); // A command has a duration, never a date.
        type Response = ();

        fn apply(&mut self, _at: LogId, (key, value, lifetime): Self::Command) {
            let end = LogTime::now() + lifetime;
            if let Some((_, old)) = self.values.insert(key.clone(), (value, end)) {
                self.by_end.remove(&(old, key.clone()));
            }
            self.by_end.insert((end, key));
        }

        fn next_deadline(&self) -> Option<LogTime> {
            self.by_end.first().map(|(end, _)| *end)
        }

        fn expire(&mut self, _at: LogId, now: LogTime) {
            while self.next_deadline().is_some_and(|end| end <= now) {
                let Some((_, key)) = self.by_end.pop_first() else { return };
                self.values.remove(&key);
            }
        }
    }
    let (mut cache, second) = (Cache::default(), Duration::from_secs(1));
    LogTime::ZERO.scope(|| cache.apply(LogId::default(), ("k".into(), "v".into(), second)));
    cache.expire(LogId::default(), LogTime::ZERO + second);
    assert!(cache.values.is_empty());
}
