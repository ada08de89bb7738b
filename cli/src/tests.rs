//! Tests with files of the repository, which the published package does not contain.

use super::*;

/// The files list the command lines of the releases, with all options.
#[test]
fn released_commands_are_accepted() {
    let releases = [
        include_str!("../../tests/tools/released/commands.txt"),
        include_str!("../../tests/tools/released/276ef79/commands.txt"),
        include_str!("../../tests/tools/released/de1bf6b/commands.txt"),
        include_str!("../../tests/tools/released/0b3a334/commands.txt"),
        include_str!("../../tests/tools/released/3420978/commands.txt"),
    ];
    for line in releases.into_iter().flat_map(str::lines) {
        let arguments = line.split(' ').map(Into::into);
        let arguments = go_flags::convert(arguments, &Options::command());
        if let Err(error) = Options::try_parse_from(arguments) {
            panic!("{line}: {error}");
        }
    }
}
