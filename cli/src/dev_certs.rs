//! `kontiki dev-certs`

use std::error::Error;
use std::fs;
use std::path::PathBuf;

use clap::Args;

use crate::certificates::{Authority, write};

/// Create a certificate authority and certificates for the servers of a development cluster.
///
/// Each server gets a directory with the files ca.crt, tls.crt and tls.key. Use DIR/ca.crt for HTTP
/// clients, for example `curl --cacert`. The key of the authority is not stored, so no further
/// certificates can be issued.
#[derive(Args)]
pub(crate) struct Options {
    /// The directory to create.
    directory: PathBuf,
    /// The name of the cluster. The certificates contain <node>.<cluster>.
    #[arg(long)]
    cluster: String,
    /// The names of the servers, without dots.
    #[arg(required = true, value_parser = node_name)]
    nodes: Vec<String>,
    /// Host names and IP addresses at which HTTP clients reach the servers.
    #[arg(long, value_delimiter = ',', default_value = "localhost,127.0.0.1")]
    hosts: Vec<String>,
}

/// Parses the name of a server. Servers reject certificates with other names.
fn node_name(text: &str) -> Result<String, String> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if text.is_empty() || !text.chars().all(is_valid) {
        return Err("use only letters, digits and hyphens".to_owned());
    }
    Ok(text.to_owned())
}

pub(crate) fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    let directory = &options.directory;
    fs::create_dir(directory).map_err(|error| format!("{}: {error}", directory.display()))?;
    if let Err(error) = issue_all(options) {
        // The next attempt needs a new directory. If it cannot be removed, that attempt says so.
        let _ = fs::remove_dir_all(directory);
        return Err(error);
    }

    for node in &options.nodes {
        println!("created {}", directory.join(node).display());
    }
    Ok(())
}

fn issue_all(options: &Options) -> Result<(), Box<dyn Error>> {
    let Options { directory, cluster, nodes, hosts } = options;
    let authority = Authority::new(&format!("{cluster} development"))?;
    write(&directory.join("ca.crt"), &authority.certificate())?;

    for node in nodes {
        let files = directory.join(node);
        let names = [vec![format!("{node}.{cluster}")], hosts.clone()].concat();
        authority.issue(&files, names, LAST_VALID_YEAR)?;
    }
    Ok(())
}

const LAST_VALID_YEAR: i32 = 2099;

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn parse(directory: &str, node: &str) -> Result<Options, clap::Error> {
        let line = Line::try_parse_from(["dev-certs", directory, "--cluster", "flags", node]);
        line.map(|line| line.options)
    }

    #[test]
    fn files_are_created_once() {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let directory = parent.path().join("certs");
        let options = parse(&directory.display().to_string(), "db-1").expect("valid options");
        run(&options).expect("the directory is new");
        let key = directory.join("db-1/tls.key");
        let before = fs::read(&key).expect("the key exists");
        assert!(run(&options).is_err(), "existing certificates must not be replaced");
        assert_eq!(fs::read(&key).expect("the key exists"), before);
    }

    #[test]
    fn failure_leaves_no_files() {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let directory = parent.path().join("certs");
        let too_long = "n".repeat(300);
        let options = parse(&directory.display().to_string(), &too_long).expect("valid options");
        assert!(run(&options).is_err());
        assert!(!directory.exists());
    }

    #[test]
    fn names_that_servers_reject_are_invalid() {
        for node in ["db.1", "../db", "*", ""] {
            assert!(parse("certs", node).is_err(), "{node}");
        }
    }
}
