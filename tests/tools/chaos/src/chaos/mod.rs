//! Runs real servers under faults. The servers have their own namespaces and disks, a seed
//! determines the plan of the faults, and all responses to the clients are checked at the end.
//!
//! The command runs itself again in new network, mount and process namespaces. They contain
//! everything that a run creates: links, addresses, filters, mounts, loop devices and processes.
//! The kernel removes all of it when the run ends, even if the run is killed. There are two
//! exceptions, which the next run removes: the control groups of the freezer, whose names contain
//! the process id of the run, and everything that waits for a blocked disk.

mod clock;
mod cluster;
mod delay;
mod disk;
mod filter;
mod freezer;
mod inside;
mod invariants;
mod machine;
mod nemesis;
mod network;
mod outside;
mod plan;
mod report;
mod shell;
mod tracer;
pub(crate) mod witness;
mod workload;

pub(crate) use self::inside::run as run_inside;
pub(crate) use self::outside::run;
use self::plan::{Amounts, KINDS};
use crate::server::Transport;
use crate::wall;

/// The reason for a failed run.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The test itself failed, or could not decide whether the history is correct. The run has not
    /// passed, but the servers are not known to be faulty.
    Harness(String),
    /// The servers violated an invariant.
    Violation(String),
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self::Harness(why)
    }
}

#[derive(Clone, Debug)]
struct Options {
    seed: u64,
    /// The numbers of servers. The run tests one cluster after another.
    sizes: Vec<usize>,
    amounts: Amounts,
    kinds: Vec<&'static str>,
    /// The duration of each fault, if it does not depend on the fault.
    seconds: Option<u64>,
    /// `true` if the run continues on a machine that does not support a required fault.
    skips_missing: bool,
    transport: Transport,
    /// The number of groups, or 0 for servers of a single group.
    groups: u64,
}

impl Options {
    fn parse(words: &[&str]) -> Result<Self, String> {
        let mut options = Self {
            seed: wall::new_seed(),
            sizes: vec![3, 5],
            amounts: Amounts { each: 1, kills: 10, power_cuts: 10 },
            kinds: KINDS.to_vec(),
            seconds: None,
            skips_missing: false,
            transport: Transport::Tcp,
            groups: 0,
        };
        let mut words = words.iter();
        while let Some(word) = words.next() {
            if *word == "--skip-missing" {
                options.skips_missing = true;
                continue;
            }
            let value = words.next().ok_or_else(usage)?;
            let number = || value.parse::<usize>().map_err(|_| usage());
            match *word {
                "--each" => options.amounts.each = number()?,
                "--groups" => options.groups = value.parse().map_err(|_| usage())?,
                "--kills" => options.amounts.kills = number()?,
                "--only" => options.kinds = kinds(value)?,
                "--power-cuts" => options.amounts.power_cuts = number()?,
                "--seconds" => options.seconds = Some(value.parse().map_err(|_| usage())?),
                "--seed" => options.seed = value.parse().map_err(|_| usage())?,
                "--transport" => options.transport = Transport::parse(value).ok_or_else(usage)?,
                "--servers" if matches!(*value, "3" | "5") => options.sizes = vec![number()?],
                _ => return Err(usage()),
            }
        }
        if options.groups > 0 && options.transport != Transport::Tcp {
            return Err("--groups requires --transport tcp".to_owned());
        }
        Ok(options)
    }

    /// Returns the options as command-line arguments.
    fn words(&self) -> Vec<String> {
        let Amounts { each, kills, power_cuts } = self.amounts;
        let mut line = format!(
            "--seed {} --each {each} --kills {kills} --power-cuts {power_cuts} --only {}",
            self.seed,
            self.kinds.join(",")
        );
        if let [one] = self.sizes[..] {
            line += &format!(" --servers {one}");
        }
        if let Some(seconds) = self.seconds {
            line += &format!(" --seconds {seconds}");
        }
        if self.groups > 0 {
            line += &format!(" --groups {}", self.groups);
        }
        if self.skips_missing {
            line += " --skip-missing";
        }
        let names = Transport::ALL.into_iter();
        for (name, _) in names.filter(|(_, transport)| *transport == self.transport) {
            line += &format!(" --transport {name}");
        }
        line.split(' ').map(str::to_owned).collect()
    }

    /// Returns the numbers of faults for the cluster at this position in `sizes`.
    fn share(&self, place: usize) -> Amounts {
        let part = |all: usize| (all + self.sizes.len() - 1 - place) / self.sizes.len();
        let Amounts { each, kills, power_cuts } = self.amounts;
        Amounts { each, kills: part(kills), power_cuts: part(power_cuts) }
    }
}

fn kinds(list: &str) -> Result<Vec<&'static str>, String> {
    let find = |name: &str| {
        let known = KINDS.into_iter().find(|kind| *kind == name);
        known.ok_or_else(|| format!("{name} is none of {}", KINDS.join(", ")))
    };
    list.split(',').map(find).collect()
}

fn usage() -> String {
    "chaos [--seed N] [--servers 3|5] [--each N] [--kills N] [--power-cuts N] [--only KIND,KIND] \
     [--seconds N] [--skip-missing] [--groups N | --transport grpc|http|quic|secret|tcp|tls]"
        .to_owned()
}

/// Returns the name of a control group of this run.
fn group(name: &str) -> String {
    format!("{}{}-{name}", freezer::GROUP, std::env::var(OWNER).unwrap_or_default())
}

/// The environment variable that passes the outside process id to the process inside the
/// namespaces.
const OWNER: &str = "KONTIKI_CHAOS_OWNER";
/// The directory for images and outputs of a run. Inside the namespaces, it is a separate file
/// system.
const BASE: &str = "target/chaos/run";
/// The directory for reports and for the files of failed runs.
const REPORTS: &str = "target/chaos";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_preserved_as_arguments() {
        let words = [
            "--seed",
            "7",
            "--servers",
            "5",
            "--only",
            "kill,stop",
            "--skip-missing",
            "--transport",
            "quic",
        ];
        let options = Options::parse(&words).unwrap();
        let passed = options.words();
        let again: Vec<&str> = passed.iter().map(String::as_str).collect();
        assert_eq!(format!("{options:?}"), format!("{:?}", Options::parse(&again).unwrap()));
        let words = Options::parse(&["--groups", "100"]).unwrap().words();
        assert!(words.join(" ").contains("--groups 100"));
        assert!(Options::parse(&["--groups", "100", "--transport", "quic"]).is_err());
        assert!(Options::parse(&["--only", "rain"]).unwrap_err().contains("rain is none of"));
        assert!(Options::parse(&["--servers", "4"]).is_err());
    }

    #[test]
    fn shares_of_the_clusters_add_up() {
        let options = Options::parse(&["--kills", "7", "--power-cuts", "50"]).unwrap();
        let shares = [options.share(0), options.share(1)];
        assert_eq!(shares.map(|share| share.kills), [4, 3]);
        assert_eq!(shares.map(|share| share.power_cuts), [25, 25]);
    }
}
