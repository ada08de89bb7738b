//! The options with which a new cluster skips positions and terms.

use clap::Args;
use kontiki::recovery::{Bump, RecoveryError};

#[derive(Args)]
pub(super) struct BumpOptions {
    /// Skip this many positions, so that versions and fencing tokens from them do not go back. Each
    /// lost command may have taken 4,096 positions.
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    bump_positions: u64,
    /// Skip this many terms, so that fencing tokens from them do not go back.
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    bump_terms: u32,
}

impl BumpOptions {
    pub(super) fn bump(&self) -> Result<Bump, RecoveryError> {
        Bump::new(self.bump_positions, self.bump_terms)
    }

    /// Prints what happens to fencing tokens.
    pub(super) fn explain(&self) {
        for (name, count) in [("positions", self.bump_positions), ("terms", self.bump_terms.into())]
        {
            match count {
                0 => println!(
                    "The new cluster reuses the {name} of lost commands. If you use {name} as \
                     fencing tokens, set --bump-{name}."
                ),
                _ => println!("The new cluster skips {count} {name}."),
            }
        }
    }
}
