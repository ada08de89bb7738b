//! The option `--skip` of `kontiki data recover`.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use kontiki::LogId;
use kontiki::recovery::{SkipError, SkippedCommand, SkippedKind, StoppedServer};
use kontiki::typed::tools::to_json;

use crate::output;

/// The result of [`select`].
#[derive(Debug, PartialEq)]
pub(crate) enum Selection {
    /// An earlier run has skipped all of the commands.
    AllSkippedBefore,
    /// The recovery drops the selected commands, if there are any.
    Selected,
}

/// Marks the commands at `positions` to be dropped by the recovery, and prints them. Operators do
/// this for a command that crashes the state machine on every server.
pub(crate) async fn select(
    server: &mut StoppedServer,
    positions: &[LogId],
) -> Result<Selection, SkipError> {
    let positions: BTreeSet<LogId> = positions.iter().copied().collect();
    let mut selected = 0;
    for &position in &positions {
        match server.skip(position).await {
            Ok(command) => {
                output::print_lines(&describe(&command, &positions));
                println!();
                selected += 1;
            }
            Err(error @ SkipError::AlreadySkipped { .. }) => println!("{error}"),
            Err(error) => return Err(error),
        }
    }

    if selected > 0 {
        println!("Another server may have applied such a command and told its caller so.");
        println!("The new cluster does not have its effect. All other commands are kept.");
    }

    let are_all_skipped = !positions.is_empty() && selected == 0;
    Ok(if are_all_skipped { Selection::AllSkippedBefore } else { Selection::Selected })
}

/// Describes a command that the operator drops from the log with `--skip`. `selected` has the
/// positions of all `--skip` options.
fn describe(command: &SkippedCommand, selected: &BTreeSet<LogId>) -> String {
    let mut text = format!("command {} is dropped:\n", command.log_id);
    let kind = match command.kind {
        SkippedKind::Restoration => "restore of a backup; the state before it stays".to_owned(),
        SkippedKind::Session(id) => {
            format!("command {} of session {}, with its repetitions", id.number, id.session)
        }
        // `SkippedKind::Application`. The enum is non-exhaustive.
        _ => "command of the application".to_owned(),
    };
    let committed = if command.is_committed { "yes" } else { "not known to this server" };

    // Writing to a string never fails.
    let _ = writeln!(text, "  kind       {kind}");
    let _ = writeln!(text, "  committed  {committed}");
    if command.kind != SkippedKind::Restoration {
        let _ = writeln!(text, "  size       {} bytes", command.data.len());
        let _ = writeln!(text, "  content    {}", preview(&command.data));
    }

    // Point out later commands with the same content that are not selected.
    let further_skip_options: Vec<String> = command
        .repetitions
        .iter()
        .filter(|position| !selected.contains(*position))
        .map(|position| format!("--skip {position}"))
        .collect();
    if !further_skip_options.is_empty() {
        let _ = writeln!(text, "  Later commands have the same content. If they fail, too, add");
        let _ = writeln!(text, "  {}", further_skip_options.join(" "));
    }
    text
}

/// Returns the beginning of a command. A typed command is printed as JSON.
fn preview(data: &[u8]) -> String {
    let text = match typed_json(data) {
        Some(json) => escape_json(&json),
        None => data[..data.len().min(MAX_PREVIEW_BYTES + 1)].escape_ascii().to_string(),
    };
    match text.get(..MAX_PREVIEW_BYTES) {
        Some(beginning) if beginning.len() < text.len() => format!("{beginning} …"),
        _ => text,
    }
}

/// Returns a typed command as JSON. In an envelope of `kontiki-sqlite`, it follows a header.
fn typed_json(data: &[u8]) -> Option<String> {
    let after_header = |header_bytes: usize| to_json(data.get(header_bytes..)?);
    to_json(data).or_else(|| SQLITE_HEADER_BYTES.into_iter().find_map(after_header))
}

/// Replaces all characters that are not printable ASCII, which could control the terminal.
fn escape_json(json: &str) -> String {
    let mut text = String::new();
    for unit in json.encode_utf16().take(MAX_PREVIEW_BYTES + 1) {
        match u8::try_from(unit) {
            Ok(byte @ b' '..=b'~') => text.push(byte.into()),
            Ok(b'\t' | b'\n' | b'\r') => text.push(' '),
            _ => text.push_str(&format!("\\u{unit:04x}")),
        }
    }
    text
}

/// The lengths of the header of an envelope, with and without the migration that its command needs.
const SQLITE_HEADER_BYTES: [usize; 2] = [54, 50];
/// The maximum length of the part of a command that is printed.
const MAX_PREVIEW_BYTES: usize = 200;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_command_is_printed_as_json() {
        let mut command = Vec::new();
        <() as kontiki::State>::encode(&("a\u{9b}\n", Some(f64::NAN), [7_u128]), &mut command)
            .unwrap();
        let json = r#"["a\u009b\n","NaN",[7]]"#;
        assert_eq!(preview(&command), json);
        assert_eq!(preview(&[&[0; 50], &command[..]].concat()), json);
    }

    #[test]
    fn beginning_of_a_command_is_escaped() {
        assert_eq!(preview(br#"{"name":"a"}"#), r#"{"name":"a"}"#);
        assert_eq!(preview(b""), "");
        // Control characters could change the terminal.
        assert_eq!(preview(b"a\x1b[2J\xff"), r"a\x1b[2J\xff");
        assert_eq!(preview(&[b'a'; 201]), format!("{} …", "a".repeat(200)));
    }
}
