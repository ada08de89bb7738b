//! The programs of the guide that differ from those of 96d5771.

mod back_up_1;
mod back_up_2;
mod changes_1;
mod changes_2;
mod clusters_2;
mod errors_1;
mod errors_2;
mod from_openraft_1;
mod groups_1;
mod groups_2;
mod production_1;
mod production_3;
mod production_4;
mod replace_1;
mod restore_1;
mod restore_2;
mod service_1;
mod state_machines_1;
mod testing_2;
mod writes_1;

/// Fails to compile if this struct, which users build by literal, gets another field.
const _: fn(kontiki::Chain<'_>) = |kontiki::Chain(_)| {};

fn main() {}
