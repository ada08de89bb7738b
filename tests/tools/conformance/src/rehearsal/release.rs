//! The state machine of this release, and how its values are compared with recorded ones.

use std::fmt::Debug;
use std::io::{BufReader, Read};
use std::sync::Arc;

use kontiki::typed::{self, Input};
use kontiki::{BoxError, State, StateMachine};
use kontiki_values::{of_bytes, of_values};
use serde::Serialize;
use serde::de::DeserializeOwned;

#[derive(Clone)]
pub(super) struct Release {
    pub(super) open: Open,
    pub(super) version: u32,
    pub(super) compares_responses: bool,
    pub(super) diff_responses: Compare,
    /// `None` if only a state machine can decode a state.
    pub(super) diff_states: Option<Compare>,
}

pub(super) type Open = Arc<dyn Fn() -> Box<dyn StateMachine> + Send + Sync>;

/// Returns the first difference between a new and an old value, or an error if one of them cannot
/// be decoded.
type Compare = fn(&[u8], &[u8]) -> Result<Option<String>, BoxError>;

impl Release {
    pub(super) fn typed<S>(initial: S) -> Self
    where
        S: State + Debug + PartialEq,
        S::Response: Debug + PartialEq,
    {
        Self {
            open: Arc::new(move || typed::machine(initial.clone()).0),
            version: S::VERSION,
            compares_responses: true,
            diff_responses: compare_decoded::<S, S::Response>,
            diff_states: Some(compare_decoded::<S, S>),
        }
    }

    pub(super) fn untyped(open: Open) -> Self {
        let diff_responses: Compare = |new, old| Ok(of_bytes(new, old));
        Self { open, version: 1, compares_responses: true, diff_responses, diff_states: None }
    }
}

fn compare_decoded<S: State, T>(new: &[u8], old: &[u8]) -> Result<Option<String>, BoxError>
where
    T: Debug + DeserializeOwned + PartialEq + Serialize,
{
    let decode = |mut bytes: &[u8]| {
        S::decode::<T>(Input::Stream(BufReader::new(&mut bytes as &mut dyn Read)))
    };
    Ok(of_values(&decode(new)?, &decode(old)?))
}
