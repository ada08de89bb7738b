//! Tests with files of the repository, which the published package does not contain.

use super::*;

/// The file lists the command lines of the last release, with all options.
#[test]
fn released_commands_are_accepted() {
    for line in include_str!("../../tests/tools/released/commands.txt").lines() {
        let arguments = line.split(' ').map(Into::into);
        let arguments = go_flags::convert(arguments, &Options::command());
        if let Err(error) = Options::try_parse_from(arguments) {
            panic!("{line}: {error}");
        }
    }
}
