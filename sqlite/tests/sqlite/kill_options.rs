//! The options of `KillTest`, on which the tests of crashes and power failures rely.

use std::sync::Mutex;

use kontiki_conformance::KillTest;

#[test]
fn options_determine_the_directory_and_the_steps_of_each_round() {
    static STEPS: Mutex<Vec<&str>> = Mutex::new(Vec::new());
    let record = |step| STEPS.lock().unwrap().push(step);
    let command = move |number| {
        record("command");
        crate::command(number)
    };
    let parent = env!("CARGO_TARGET_TMPDIR");

    KillTest::new(|directory| crate::open(directory).machine(), command)
        .kills(2)
        .compared_commands(1)
        .in_directory(parent)
        .before_start(move |directory, _| {
            // After a cross-compilation for Windows, `parent` lacks the letter of its drive.
            assert!(directory.starts_with(std::path::absolute(parent).unwrap()));
            record("start");
        })
        .after_kill(move |_| record("kill"))
        .run()
        .unwrap();

    let steps = STEPS.lock().unwrap();
    let first_round = steps.iter().position(|step| *step == "start").unwrap();
    assert_eq!(steps[first_round..], ["start", "kill", "command"].repeat(2));
}
