//! Tests of real kontiki processes under faults.
//!
//! `cargo xtask crash` kills servers, and `cargo xtask replace` replaces them, on any system.
//! `cargo xtask upgrade` upgrades servers of an earlier release.
//! `cargo xtask witness` kills two servers that have a witness, on Linux.
//! `cargo xtask nomad-clients` uses the operator API with the clients of Nomad.
//! `cargo xtask monitoring` runs Prometheus.
//! `cargo xtask chaos` requires Linux and injects all kinds of faults (`tests/tools`). With
//! `--groups N`, the first and the last command test servers with many groups (`host.rs`).

#[path = "../../../../cli/src/certificates.rs"]
mod certificates;
#[cfg(target_os = "linux")]
mod chaos;
mod console;
mod crash;
mod host;
mod kv;
mod load;
mod lost_disks;
mod monitoring;
mod nomad_clients;
#[path = "../../../examples/ports.rs"]
mod ports;
mod replace;
mod server;
mod stores;
#[cfg(target_os = "linux")]
mod tools;
mod upgrade;
mod wall;

use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let done = match words[..] {
        #[cfg(target_os = "linux")]
        ["chaos", ref options @ ..] => chaos::run(options),
        #[cfg(target_os = "linux")]
        ["chaos-inside", ref options @ ..] => chaos::run_inside(options),
        ["console-host", ref options @ ..] => console::run(options),
        ["crash", ref options @ ..] => crash::run(options),
        [host::ARGUMENT, ref options @ ..] => host::run(options),
        ["monitoring"] => monitoring::run(),
        ["nomad-clients"] => nomad_clients::run(false),
        ["nomad-clients", "curl"] => nomad_clients::run(true),
        ["replace", ref options @ ..] => replace::run(options),
        ["upgrade", old] => upgrade::run(old),
        ["upgrade-pair", old] => upgrade::run_pair(old),
        #[cfg(target_os = "linux")]
        ["witness", ref options @ ..] => chaos::witness::run(options),
        _ => Err("unknown command; use `cargo xtask`".to_owned()),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("chaos: {reason}");
            ExitCode::FAILURE
        }
    }
}
