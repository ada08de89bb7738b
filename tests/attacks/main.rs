//! Attacks on real servers over real sockets. Each attack must end in a rejection that is counted
//! for the address of the attacker and logged, while clients write and no election starts.

#[path = "../../cli/src/certificates.rs"]
mod certificates;
mod cluster;
mod flood;
mod identity;
mod resources;
mod wire;
