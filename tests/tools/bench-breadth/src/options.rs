//! The command line.

use std::path::PathBuf;

use kontiki::BoxError;

use crate::groups::Group;
use crate::runtime::RuntimeKind;

/// The arguments `[--runtime smol|tokio] [--cli PATH] [GROUP …]`.
#[derive(Default)]
pub(crate) struct Options {
    /// The runtime, or `None` for each runtime in turn.
    pub(crate) runtime: Option<RuntimeKind>,
    /// The path of the `kontiki` binary. Only the group `cli` needs it.
    pub(crate) cli: Option<PathBuf>,
    /// The groups to run, by default all of them.
    pub(crate) groups: Vec<Group>,
}

impl Options {
    /// Parses the arguments that follow the name of the program.
    pub(crate) fn parse(arguments: &[String]) -> Result<Self, BoxError> {
        let mut options = Self::default();
        let mut words = arguments.iter();
        while let Some(word) = words.next() {
            match word.as_str() {
                "--cli" => {
                    let path = words.next().ok_or("`--cli` requires a path")?;
                    options.cli = Some(path.into());
                }
                "--runtime" => {
                    let name = words.next().ok_or("`--runtime` requires `smol` or `tokio`")?;
                    options.runtime = Some(name.parse()?);
                }
                name => options.groups.push(name.parse()?),
            }
        }

        if options.groups.is_empty() {
            options.groups = Group::all().collect();
        }
        // Report this now, and not after the other groups have run for minutes.
        if options.groups.contains(&Group::Cli) && options.cli.is_none() {
            return Err("the group `cli` requires `--cli PATH` with the `kontiki` binary".into());
        }
        Ok(options)
    }
}
