#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl kontiki::State for Counter {
    type Command = u64;
    type Response = u64;
    fn apply(&mut self, _at: kontiki::LogId, add: u64) -> u64 {
        self.0 = self.0.saturating_add(add);
        self.0
    }
}

// Defines the `#[test]` functions. Return all variants of your commands, with extreme values.
kontiki_conformance::state_machine_tests!(kontiki_conformance::typed_state(
    Counter::default(),
    |number| number * number,
));
