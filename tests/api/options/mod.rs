//! Each option of a builder or a transport has an effect.

mod builders;
#[cfg(feature = "slow-tests")]
mod message_sizes;
mod transports;
