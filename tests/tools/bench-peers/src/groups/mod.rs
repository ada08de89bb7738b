//! Many groups on each server. The rows compare writes to many groups with writes to one of them.

use std::path::Path;

use kontiki::host::Kind;

use crate::load::Load;
use crate::requests::stateless;
use crate::rows::Rows;
use crate::{Options, durable, go, released};

pub(crate) mod idle;
mod rate;
pub(crate) mod server;
mod syncs;

/// Measures the rows. `first_release` is the benchmark of the first release.
pub(crate) fn run(rows: &mut Rows, options: &Options, first_release: Option<&Path>) {
    let load = Load { clients: CLIENTS, bytes: durable::COMMAND_BYTES, time: options.time };
    let [kontiki, _] = durable::KONTIKI;
    if let Some(program) = first_release {
        let directory = std::env::temp_dir();
        let run = || released::run_program(program, &directory, kontiki, load);
        rows.measure(options, FIRST_RELEASE, load, run);
    }
    go::measure(rows, options, DRAGONBOAT, "dragonboat", load);
    for load in [load, Load { clients: MANY_CLIENTS, ..load }] {
        rows.measure(options, ONE, load, || rate::run_on_smol(load, 1));
        rows.measure(options, MANY, load, || rate::run_on_smol(load, 64));
        rows.measure(options, MANY_ON_TOKIO, load, || rate::run_on_tokio(load, 64));
    }
}

pub(crate) fn selects_first_release(options: &Options) -> bool {
    options.selects(FIRST_RELEASE, CLIENTS, durable::COMMAND_BYTES)
}

fn kind() -> Kind {
    Kind::state_machine(KIND, |_, _| stateless())
}

pub(crate) const FIRST_RELEASE: &str = "groups, 96d5771 on smol";
pub(crate) const ONE: &str = "groups, one on smol";
pub(crate) const MANY: &str = "groups, 64 on smol";
pub(crate) const MANY_ON_TOKIO: &str = "groups, 64 on tokio";
pub(crate) const DRAGONBOAT: &str = "groups, 64 of dragonboat";
pub(crate) const CLIENTS: usize = 256;
pub(crate) const MANY_CLIENTS: usize = 4_096;
const KIND: &str = "stateless";
