//! The values that follow the code of an error. All errors have the same layout: an id, a number,
//! two versions and a text. Unused values are zero.

use std::time::Duration;

use bytes::Bytes;

use crate::common::codec::{Encoder, Field, encode, fields, read};
use crate::common::id::NodeId;
use crate::common::version::UnsupportedVersion;
use crate::error::DecodeError;
use crate::membership::{LostDiskStep, Role};

/// The values of an error. `number`, `current_role` and `step` share one field on the wire, so an
/// error can only have one of them.
#[derive(Debug, Default)]
pub(super) struct Detail {
    pub(super) server: Option<NodeId>,
    pub(super) number: Option<u64>,
    pub(super) current_role: Option<Role>,
    pub(super) step: Option<LostDiskStep>,
    pub(super) versions: Option<UnsupportedVersion>,
    pub(super) text: Option<String>,
}

impl Detail {
    /// Decodes the values. If some are missing, all are zero, because the code alone identifies the
    /// error.
    pub(super) fn decode(bytes: &Bytes) -> Self {
        let mut bytes = match bytes.len() {
            ..FIXED_BYTES => Bytes::from_static(&[0; FIXED_BYTES]),
            _ => bytes.clone(),
        };
        let (id, (number, versions)) = read(&mut bytes).expect("the length was checked");
        Self {
            server: NodeId::from_bytes(id).ok(),
            number: Some(number),
            current_role: Some(if number == 0 { Role::Learner } else { Role::Voter }),
            step: unpack_step(number),
            versions: Some(versions),
            text: Some(String::from_utf8_lossy(&bytes).into_owned()),
        }
    }

    pub(super) fn encode(self) -> Bytes {
        let role = self.current_role.map(|role| role as u64);
        let step = self.step.map(pack_step);
        let shared_number = self.number.or(role).or(step);
        let versions = self.versions.map(|error| (error.active, error.supported));

        let mut out = Encoder::default();
        out.put(&self.server);
        out.put(&shared_number.unwrap_or_default());
        out.put(&versions.unwrap_or_default());
        out.raw(self.text.unwrap_or_default().as_bytes());
        out.into_bytes()
    }
}

fields! { UnsupportedVersion { active, supported } }

/// Packs a step into one number: its tag in the lowest byte, and the remaining seconds of
/// [`LostDiskStep::Waiting`] in the other bytes. No step has the tag 0.
fn pack_step(step: LostDiskStep) -> u64 {
    let seconds = match step {
        LostDiskStep::Waiting { remaining } => remaining.as_secs().min(u64::MAX >> 8),
        _ => 0,
    };
    let tag = encode(&step)[0];
    (seconds << 8) | u64::from(tag)
}

fn unpack_step(packed: u64) -> Option<LostDiskStep> {
    let tag = packed.to_le_bytes()[0];
    let seconds = packed >> 8;

    // The decoder expects a duration after the tag of `Waiting`, so append a placeholder.
    let mut encoded = encode(&(tag, 0_u64));
    let mut step = read(&mut encoded).ok()?;
    if let LostDiskStep::Waiting { remaining } = &mut step {
        *remaining = Duration::from_secs(seconds);
    }
    Some(step)
}

/// The length of all values without the text.
const FIXED_BYTES: usize = 40;
