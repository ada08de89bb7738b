//! The command-line flags of [`ServerOptions`].

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches, value_parser};

use super::ServerOptions;

/// The flags that every application with these options has.
#[derive(Args)]
#[command(about = None, long_about = None)]
#[group(id = "ServerOptions")]
struct Flags {
    /// The directory for the log and the snapshots. Without it, all data is lost when the server
    /// stops.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The address on which this server listens for the others. Default: a free port of 127.0.0.1.
    #[arg(long, value_name = "ADDRESS")]
    peer_listen: Option<String>,
    /// The address to which the others connect, if it is another one.
    #[arg(long, value_name = "ADDRESS")]
    peer_advertise: Option<String>,
    /// The addresses of the servers that form the cluster. Without them, this server forms one
    /// alone. With them, it needs a directory and a fixed address, too.
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',')]
    #[arg(requires_all = ["data_dir", "peer_listen"])]
    cluster: Vec<String>,
}

impl Args for ServerOptions {
    fn group_id() -> Option<clap::Id> {
        Flags::group_id()
    }

    fn augment_args(command: Command) -> Command {
        Flags::augment_args(command).defer(add_free_flags)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Flags::augment_args_for_update(command).defer(add_free_flags)
    }
}

/// Adds the flags whose names the application does not use. Applications that were written before
/// these flags existed may have their own, and clap rejects two flags with one name. This function
/// is deferred, so that it also sees the flags that the application declares later.
fn add_free_flags(mut command: Command) -> Command {
    let flags = [
        Arg::new(WITNESS).long("witness").value_name("DIR|URL").help(
            "The tiebreaker of a cluster with two servers: a shared directory, or an http:// URL",
        ),
        Arg::new(TOKEN_FILE)
            .long("witness-token-file")
            .value_name("FILE")
            .value_parser(value_parser!(PathBuf))
            .help("A file with the token for the URL of the witness"),
        Arg::new(EXACTLY_ONCE)
            .long("exactly-once")
            .action(ArgAction::SetTrue)
            .help("Apply every command exactly once, also if the leader fails"),
        Arg::new(NEVER_FORM_CLUSTER)
            .long("never-form-cluster")
            .action(ArgAction::SetTrue)
            .help("Without data, only join an existing cluster. Set this once it has formed"),
        Arg::new(MARKER_FILE)
            .long("require-marker-file")
            .value_name("FILE")
            .value_parser(value_parser!(PathBuf))
            .help("Do not start unless this file exists. A relative path begins at --data-dir"),
    ];

    for flag in flags {
        let name = flag.get_long().unwrap_or_default();
        let is_taken = command.get_arguments().any(|existing| has_name(existing, name));
        if !is_taken {
            command = command.arg(flag.group("ServerOptions"));
        }
    }
    command
}

/// Returns whether `name` is the long name or an alias of a flag.
fn has_name(flag: &Arg, name: &str) -> bool {
    flag.get_long() == Some(name)
        || flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
}

impl FromArgMatches for ServerOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let mut options = Self::default();
        options.update_from_arg_matches(matches)?;
        Ok(options)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        let flags = Flags::from_arg_matches(matches)?;
        if let Some(path) = flags.data_dir {
            self.data_dir = Some(path);
        }
        if let Some(address) = flags.peer_listen {
            self.peer_listen = Some(address);
        }
        if let Some(address) = flags.peer_advertise {
            self.peer_advertise = Some(address);
        }
        if !flags.cluster.is_empty() {
            self.cluster = flags.cluster;
        }

        // These flags are missing if the application uses their names itself.
        if let Some(witness) = value(matches, WITNESS) {
            self.witness = Some(witness);
        }
        if let Some(path) = value(matches, TOKEN_FILE) {
            self.witness_token_file = Some(path);
        }
        if value(matches, EXACTLY_ONCE) == Some(true) {
            self.exactly_once = true;
        }
        if value(matches, NEVER_FORM_CLUSTER) == Some(true) {
            self.never_form_cluster = true;
        }
        if let Some(path) = value(matches, MARKER_FILE) {
            self.require_marker_file = Some(path);
        }
        Ok(())
    }
}

/// Returns the value of a flag that the command may not have.
fn value<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> Option<T> {
    matches.try_get_one(id).ok().flatten().cloned()
}

const WITNESS: &str = "kontiki_witness";
const TOKEN_FILE: &str = "kontiki_witness_token_file";
const EXACTLY_ONCE: &str = "kontiki_exactly_once";
const NEVER_FORM_CLUSTER: &str = "kontiki_never_form_cluster";
const MARKER_FILE: &str = "kontiki_require_marker_file";

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Plain {
        #[command(flatten)]
        server: ServerOptions,
    }

    #[test]
    fn cluster_needs_a_directory_and_an_address() {
        let is_valid = |line: &str| Plain::try_parse_from(line.split(' ')).is_ok();
        assert!(is_valid("program"));
        assert!(is_valid("program --cluster a:1,b:1 --data-dir data --peer-listen a:1"));
        assert!(!is_valid("program --cluster a:1,b:1 --data-dir data"));
        assert!(!is_valid("program --cluster a:1,b:1 --peer-listen a:1"));
    }

    #[test]
    fn each_flag_sets_its_field() {
        let line = "program --cluster a:1,b:1 --data-dir d --peer-listen l --peer-advertise a \
                    --witness w --witness-token-file t --exactly-once --never-form-cluster \
                    --require-marker-file m";
        let expected = ServerOptions {
            data_dir: Some("d".into()),
            peer_listen: Some("l".into()),
            peer_advertise: Some("a".into()),
            cluster: vec!["a:1".into(), "b:1".into()],
            witness: Some("w".into()),
            witness_token_file: Some("t".into()),
            exactly_once: true,
            never_form_cluster: true,
            require_marker_file: Some("m".into()),
        };
        assert_eq!(Plain::parse_from(line.split(' ')).server, expected);
        assert_eq!(Plain::parse_from(["program"]).server, ServerOptions::default());
    }

    #[test]
    fn each_flag_selects_optional_options() {
        #[derive(Parser)]
        struct Optional {
            #[command(flatten)]
            server: Option<ServerOptions>,
        }
        assert_eq!(Optional::parse_from(["program"]).server, None);
        assert!(Optional::parse_from(["program", "--exactly-once"]).server.unwrap().exactly_once);
    }

    #[test]
    fn application_keeps_its_own_volume_guards() {
        #[derive(Parser)]
        struct Own {
            #[arg(long)]
            never_form_cluster: bool,
            #[command(flatten)]
            server: ServerOptions,
            #[arg(long)]
            require_marker_file: Option<PathBuf>,
        }
        let line = "program --never-form-cluster --require-marker-file m";
        let own = Own::parse_from(line.split(' '));
        assert_eq!((own.never_form_cluster, own.require_marker_file), (true, Some("m".into())));
        assert_eq!(own.server, ServerOptions::default());
    }

    #[test]
    fn application_keeps_its_aliases_and_global_flags() {
        let marker = Arg::new("marker").long("marker").alias("require-marker-file").global(true);
        let serve = ServerOptions::augment_args(Command::new("serve"));
        let command = Command::new("program").arg(marker).subcommand(serve);

        let line = "program serve --require-marker-file m --never-form-cluster";
        let matches = command.get_matches_from(line.split(' '));
        assert_eq!(matches.get_one::<String>("marker").unwrap(), "m");
        let options = ServerOptions::from_arg_matches(matches.subcommand().unwrap().1).unwrap();
        assert_eq!(options, ServerOptions { never_form_cluster: true, ..ServerOptions::default() });
    }

    #[test]
    fn application_keeps_its_own_flags() {
        #[derive(Parser)]
        struct Own {
            #[arg(long)]
            exactly_once: Option<u8>,
            #[command(flatten)]
            server: ServerOptions,
            #[arg(long)]
            witness: Option<PathBuf>,
        }
        let own = Own::parse_from("program --witness w --exactly-once 7".split(' '));
        assert_eq!((own.witness, own.exactly_once), (Some("w".into()), Some(7)));
        assert_eq!(own.server, ServerOptions::default());
    }
}
