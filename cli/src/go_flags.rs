//! Accepts options in the form of Go programs, which Nomad's command line uses.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};

use clap::ArgAction;

/// Rewrites Go-style options for clap: `-address` becomes `--address`, `-stale=true` becomes
/// `--stale`, and `-stale=false` is dropped.
pub(crate) fn convert(
    arguments: impl Iterator<Item = OsString>,
    command: &clap::Command,
) -> Vec<OsString> {
    let switches = switches(command);
    let mut converted = Vec::new();
    let mut options_ended = false;
    for argument in arguments {
        if argument == "--" {
            options_ended = true;
        }

        if !options_ended && let Some(option) = long_option(&argument) {
            match switch_with_value(option, &switches) {
                Some((name, true)) => converted.push(format!("--{name}").into()),
                Some((_, false)) => {}
                None => converted.push(format!("--{option}").into()),
            }
        } else {
            converted.push(argument);
        }
    }
    converted
}

/// Parses a value as Go programs do.
pub(crate) fn parse_bool(text: &str) -> Result<bool, &'static str> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false"),
    }
}

/// Returns a long option without its one or two dashes, or `None` for any other argument.
fn long_option(argument: &OsStr) -> Option<&str> {
    let option = argument.to_str()?.strip_prefix('-')?;
    let option = option.strip_prefix('-').unwrap_or(option);
    let is_long = option.len() >= 2 && option.starts_with(|first: char| first.is_ascii_lowercase());
    is_long.then_some(option)
}

/// Splits an option such as `stale=true` into its name and value, if it is one of the `switches`.
fn switch_with_value<'a>(option: &'a str, switches: &BTreeSet<&str>) -> Option<(&'a str, bool)> {
    let (name, value) = option.split_once('=')?;
    if !switches.contains(name) {
        return None;
    }
    Some((name, parse_bool(value).ok()?))
}

/// Returns the names of all options without a value.
fn switches(command: &clap::Command) -> BTreeSet<&str> {
    command
        .get_arguments()
        .filter(|option| matches!(option.get_action(), ArgAction::SetTrue))
        .filter_map(|option| option.get_long())
        .chain(command.get_subcommands().flat_map(switches))
        .collect()
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    fn converted(arguments: &[&str]) -> Vec<OsString> {
        let stale = Arg::new("stale").long("stale").action(ArgAction::SetTrue);
        let list = clap::Command::new("list").arg(stale).arg(Arg::new("address").long("address"));
        let command = clap::Command::new("kontiki").subcommand(list);
        convert(arguments.iter().map(OsString::from), &command)
    }

    #[test]
    fn options_may_have_one_dash() {
        let arguments = ["server", "-address=x", "--token", "-h", "-", "-1", "--", "-file"];
        let expected = ["server", "--address=x", "--token", "-h", "-", "-1", "--", "-file"];
        assert_eq!(converted(&arguments), expected);
    }

    #[test]
    fn switches_may_have_a_value() {
        let arguments = ["list", "-stale=true", "--stale=1", "-stale=false", "-address=true"];
        assert_eq!(converted(&arguments), ["list", "--stale", "--stale", "--address=true"]);
        assert_eq!(converted(&["-stale=perhaps", "--", "-stale=true"])[0], "--stale=perhaps");
    }
}
