//! Many groups on each server. The rows compare writes to many groups with writes to one of them.

use kontiki::host::Kind;

use crate::load::Load;
use crate::requests::stateless;
use crate::rows::Rows;
use crate::{Options, durable, go};

pub(crate) mod idle;
mod rate;
pub(crate) mod server;
mod syncs;

pub(crate) fn run(rows: &mut Rows, options: &Options) {
    let load = Load { clients: CLIENTS, bytes: durable::COMMAND_BYTES, time: options.time };
    go::measure(rows, options, DRAGONBOAT, "dragonboat", load);
    for load in [load, Load { clients: MANY_CLIENTS, ..load }] {
        rows.measure(options, ONE, load, || rate::run_on_smol(load, 1));
        rows.measure(options, MANY, load, || rate::run_on_smol(load, 64));
        rows.measure(options, MANY_ON_TOKIO, load, || rate::run_on_tokio(load, 64));
    }
}

fn kind() -> Kind {
    Kind::state_machine(KIND, |_, _| stateless())
}

pub(crate) const ONE: &str = "groups, one on smol";
pub(crate) const MANY: &str = "groups, 64 on smol";
pub(crate) const MANY_ON_TOKIO: &str = "groups, 64 on tokio";
pub(crate) const DRAGONBOAT: &str = "groups, 64 of dragonboat";
pub(crate) const CLIENTS: usize = 256;
pub(crate) const MANY_CLIENTS: usize = 4_096;
const KIND: &str = "stateless";
