//! Rehearses the other direction of an upgrade: the old release reads what the new one sends.

use std::fmt::{self, Debug};
use std::fs;
use std::io::{BufReader, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use fastrand::Rng;
use kontiki::typed::Input;
use kontiki::typed::tools::encode_before_version_10;
use kontiki::{BoxError, Chain, LogId, LogTime, State};
use kontiki_values::{excerpt, of_unordered, of_values};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{RehearsalError, Rehearsed};
use crate::panic_text;

/// Tests whether the old release of an application reads, without loss, everything that the new
/// release would send to it during a rolling upgrade. It finds a forgotten [`State::needs`]
/// and a changed type. It supports only a typed [`State`].
///
/// If an old server cannot decode a command, it stops. If it drops a field that it does not know,
/// the replicas diverge. The test has four steps, which share a directory:
///
/// 1. In the old release, [`begin`](Self::begin) writes a state, like the one that the cluster has
///    before the upgrade.
/// 2. In the new release, [`send`](Self::send) loads that state, and generates commands, and the
///    states that they lead to.
/// 3. In the old release, [`echo`](Self::echo) decodes those that a cluster would accept at its
///    version, and encodes them again.
/// 4. In the new release, [`compare`](Self::compare) checks that nothing has changed.
///
/// ```
/// # #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
/// # struct Sum(u64);
/// # impl kontiki::State for Sum { type Command = u64; type Response = ();
/// #     fn apply(&mut self, _: kontiki::LogId, add: u64) { self.0 += add; } }
/// # let directory = tempfile::tempdir().unwrap();
/// let rehearsal = kontiki_conformance::ReverseRehearsal::new(Sum::default(), directory.path());
/// rehearsal.begin(|rng| rng.u64(..100))?; // In the old release.
/// rehearsal.send(|rng| rng.u64(..100))?; // In the new release.
/// rehearsal.echo()?; // In the old release.
/// rehearsal.compare()?; // In the new release.
/// # Ok::<(), kontiki_conformance::RehearsalError>(())
/// ```
///
/// [`Rehearsal`](super::Rehearsal) shows how to run the steps as tests. A failure looks like this:
///
/// ```text
/// `needs` permits the command `{"Book":{"seat":7,"meal":"fish"}}` at version 1, but the old
/// release changes it: `Book.meal` has `null` instead of `"fish"`; let `State::needs` return 2 for
/// such a command
/// ```
#[derive(Clone)]
pub struct ReverseRehearsal<S> {
    initial: S,
    directory: PathBuf,
}

/// The content of each file, as JSON. Later releases must read this format.
#[derive(Deserialize, Serialize)]
struct Samples {
    /// The `VERSION` of the release that has written the file.
    version: u32,
    samples: Vec<Sample>,
}

/// A value that the new release may send while the cluster has the version `active`.
#[derive(Deserialize, Serialize)]
struct Sample {
    active: u32,
    is_state: bool,
    /// The value before data version 10 is active. An old release with kontiki 0.1.5 reads only
    /// this field.
    sent: Vec<u8>,
    /// The value from then on, if it differs.
    #[serde(default)]
    sent_later: Option<Vec<u8>>,
    /// What the old release has made of it, or the reason why it cannot read it.
    echo: Option<Result<Vec<u8>, String>>,
}

impl<S: State + Debug + PartialEq> ReverseRehearsal<S> {
    /// Creates a rehearsal for a state that begins with `initial`. It keeps the files `begun.json`,
    /// `sent.json` and `echoed.json` in `directory`, and creates the directory if necessary.
    pub fn new(mut initial: S, directory: impl Into<PathBuf>) -> Self {
        initial.restored();
        Self { initial, directory: directory.into() }
    }

    /// Applies 1,000 commands to the initial state, and writes the result. Call this in the old
    /// release.
    ///
    /// The commands of the new release may no longer create all the data that a real cluster has.
    /// Without this step, [`send`](Self::send) begins only with the initial state, and can miss a
    /// changed type.
    ///
    /// # Errors
    ///
    /// Returns an error if the state cannot be encoded, or if the file cannot be written.
    pub fn begin(&self, command: impl Fn(&mut Rng) -> S::Command) -> Result<(), RehearsalError> {
        self.prepare_directory()?;

        let generated = generate(self.initial.clone(), 0, S::VERSION, &command);
        let mut samples = generated.map_err(encoding_error)?;
        // The last sample is the final state.
        let samples = Vec::from_iter(samples.pop());
        write(&self.directory.join(BEGUN), &Samples { version: S::VERSION, samples })
    }

    /// Generates 1,000 commands for this version and for each of the three before it, and applies
    /// those whose [`needs`](State::needs) permits it. It does so from the initial state, and from
    /// the state of [`begin`](Self::begin). Call this in the new release.
    ///
    /// `command` is the same function as for `kontiki_sim::Simulation`. It must return **every
    /// variant, and every optional field both with and without a value**.
    ///
    /// # Errors
    ///
    /// Returns an error if a value cannot be encoded, if the state of the old release cannot be
    /// decoded, or if the file cannot be written.
    pub fn send(&self, command: impl Fn(&mut Rng) -> S::Command) -> Result<(), RehearsalError> {
        self.prepare_directory()?;

        let mut samples = Vec::new();
        for active in S::VERSION.saturating_sub(3).max(1)..=S::VERSION {
            let generated = generate(self.initial.clone(), 0, active, &command);
            samples.extend(generated.map_err(encoding_error)?);
        }
        if let Some((state, active)) = self.state_of_old_release()? {
            let generated = generate(state, COMMANDS, active, &command);
            samples.extend(generated.map_err(encoding_error)?);
        }
        write(&self.directory.join(SENT), &Samples { version: S::VERSION, samples })
    }

    /// Decodes the commands and states of [`send`](Self::send), and encodes them again. Call this
    /// in the old release. [`compare`](Self::compare) reports the values that it cannot decode.
    ///
    /// # Errors
    ///
    /// Returns an error if a file cannot be read or written.
    pub fn echo(&self) -> Result<(), RehearsalError> {
        let Samples { version, mut samples } =
            read(&self.directory.join(SENT), "`send` of the new")?;
        samples.retain(|sample| sample.active == S::VERSION.min(version));

        for sample in &mut samples {
            let echo = || {
                let earlier = echo::<S>(&sample.sent, sample.is_state)?;
                match &sample.sent_later {
                    Some(later) => echo::<S>(later, sample.is_state),
                    None => Ok(earlier),
                }
            };
            sample.echo = Some(match catch_unwind(AssertUnwindSafe(echo)) {
                Ok(result) => result.map_err(|error| Chain(&*error).to_string()),
                Err(panic) => Err(format!("it panicked: {}", panic_text(&*panic))),
            });
        }

        write(&self.directory.join(ECHOED), &Samples { version: S::VERSION, samples })
    }

    /// Checks that the commands and states from [`send`](Self::send) are unchanged after the old
    /// release has decoded and encoded them in [`echo`](Self::echo). Call this in the new release.
    /// After a fix, repeat all steps.
    ///
    /// # Errors
    ///
    /// Returns [`RehearsalError::MissingNeeds`] or [`RehearsalError::StateNotKept`] for the first
    /// value that the old release cannot read, or has changed.
    pub fn compare(&self) -> Result<Rehearsed, RehearsalError> {
        // A read error ends with "<written_by> release writes this file".
        let written_by = "`echo` of the old";
        let Samples { version: old_version, samples } =
            read(&self.directory.join(ECHOED), written_by)?;

        let (states, commands): (Vec<_>, Vec<_>) =
            samples.iter().partition(|sample| sample.is_state);
        if commands.is_empty() {
            return Err(RehearsalError::NoOldCommands { old_version });
        }

        // If the old release cannot preserve a command, `State::needs` should have declared a newer
        // version for it. Such a command also makes the states differ, so report it first.
        for sample in &commands {
            // Decode the sent and the echoed bytes as commands, and describe any difference.
            if let Some(problem) = sample.problem::<S, S::Command>(of_unordered) {
                let command = excerpt(&sample.sent);
                let new_version = S::VERSION;
                return Err(RehearsalError::MissingNeeds {
                    command,
                    problem,
                    old_version,
                    new_version,
                });
            }
        }

        // Compare the sent and the echoed states, too.
        if let Some(problem) = states.iter().find_map(|sample| sample.problem::<S, S>(of_values)) {
            return Err(RehearsalError::StateNotKept { problem });
        }
        Ok(Rehearsed { commands: commands.len() as u64, states: states.len() as u64, groups: 1 })
    }

    fn prepare_directory(&self) -> Result<(), RehearsalError> {
        let directory = &self.directory;
        fs::create_dir_all(directory).map_err(RehearsalError::file("creating", directory))?;

        // Remove the result of an earlier run, with which `compare` could pass by mistake.
        let echoed = directory.join(ECHOED);
        if echoed.exists() {
            fs::remove_file(&echoed).map_err(RehearsalError::file("removing", &echoed))?;
        }
        Ok(())
    }

    /// Returns the state that [`begin`](Self::begin) has written, and the version of its release.
    fn state_of_old_release(&self) -> Result<Option<(S, u32)>, RehearsalError> {
        let path = self.directory.join(BEGUN);
        if !path.exists() {
            return Ok(None);
        }

        let Samples { version, samples } = read(&path, "`begin` of the old")?;
        let Some(sample) = samples.last() else { return Ok(None) };
        let bytes = sample.sent_later.as_ref().unwrap_or(&sample.sent);
        let state = decode_state::<S>(bytes).map_err(|error| {
            encoding_error(format!("the state of the old release: {}", Chain(&*error)).into())
        })?;
        Ok(Some((state, version.min(S::VERSION))))
    }
}

/// Applies random commands to `state`, which has had `earlier` ones. Returns them, and some of the
/// resulting states. Like a cluster, it skips commands that need more than `active_version`.
fn generate<S: State>(
    mut state: S,
    earlier: u64,
    active_version: u32,
    random_command: &impl Fn(&mut Rng) -> S::Command,
) -> Result<Vec<Sample>, BoxError> {
    let mut rng = Rng::with_seed(earlier + u64::from(active_version));
    let mut now = LogTime::ZERO + Duration::from_secs(earlier);
    let mut samples = Vec::new();

    for number in 0..COMMANDS {
        // Sample early states more often: many small states stop growing after a few commands.
        if number.is_power_of_two() || number % 200 == 0 {
            samples.push(Sample::state(active_version, &state)?);
        }

        // Each round has two log positions: for a possible expiration, and for the command.
        let expiration_id = LogId { term: 1, index: 2 * (earlier + number) + 1 };
        let command_id = LogId { index: expiration_id.index + 1, ..expiration_id };

        // Advance the clock, and occasionally jump to the time at which something in the state
        // expires. `now.scope` makes `now` the current log time during a call.
        now += Duration::from_secs(1);
        if let Some(deadline) = state.next_deadline()
            && number % 16 == 0
        {
            now = now.max(deadline);
            now.scope(|| state.expire(expiration_id, now));
        }

        let command = random_command(&mut rng);
        if S::needs(&command) <= active_version {
            samples.push(Sample::new::<S, _>(active_version, &command)?);
            now.scope(|| state.apply(command_id, command));
        }
    }

    samples.push(Sample::state(active_version, &state)?);
    Ok(samples)
}

impl Sample {
    fn new<S: State, T>(active: u32, value: &T) -> Result<Self, BoxError>
    where
        T: Serialize + DeserializeOwned,
    {
        let bytes = encode::<S>(value)?;
        let (sent, sent_later) = match encode_before_version_10::<S, T>(value) {
            Some(earlier) => (earlier, Some(bytes)),
            None => (bytes, None),
        };
        Ok(Self { active, is_state: false, sent, sent_later, echo: None })
    }

    fn state<S: State>(active: u32, state: &S) -> Result<Self, BoxError> {
        Ok(Self { is_state: true, ..Self::new::<S, S>(active, state)? })
    }

    /// Describes what the old release has done wrong with this value.
    fn problem<S: State, T: Serialize + DeserializeOwned>(
        &self,
        difference: fn(&T, &T) -> Option<String>,
    ) -> Option<String> {
        let echo = match self.echo.as_ref()? {
            Ok(echo) => echo,
            Err(reason) => return Some(format!("cannot decode it: {reason}")),
        };
        match (decode::<S, T>(echo), decode::<S, T>(&self.sent)) {
            (Ok(echo), Ok(sent)) => {
                difference(&echo, &sent).map(|change| format!("changes it: {change}"))
            }
            (Err(error), _) | (_, Err(error)) => {
                Some(format!("returns a value that this release cannot decode: {}", Chain(&*error)))
            }
        }
    }
}

impl<S> Debug for ReverseRehearsal<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReverseRehearsal")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

/// Decodes a command or a state, and encodes it again.
fn echo<S: State>(bytes: &[u8], is_state: bool) -> Result<Vec<u8>, BoxError> {
    if is_state {
        encode::<S>(&decode_state::<S>(bytes)?)
    } else {
        encode::<S>(&decode::<S, S::Command>(bytes)?)
    }
}

fn decode_state<S: State>(bytes: &[u8]) -> Result<S, BoxError> {
    let mut state = decode::<S, S>(bytes)?;
    state.restored();
    Ok(state)
}

fn encoding_error(error: BoxError) -> RehearsalError {
    RehearsalError::Encoding { reason: Chain(&*error).to_string() }
}

fn encode<S: State>(value: &impl Serialize) -> Result<Vec<u8>, BoxError> {
    let mut bytes = Vec::new();
    S::encode(value, &mut bytes).map(|()| bytes)
}

fn decode<S: State, T: Serialize + DeserializeOwned>(mut bytes: &[u8]) -> Result<T, BoxError> {
    S::decode(Input::Stream(BufReader::new(&mut bytes as &mut dyn Read)))
}

fn write(path: &Path, samples: &Samples) -> Result<(), RehearsalError> {
    let written =
        serde_json::to_vec(samples).map_err(Into::into).and_then(|json| fs::write(path, json));
    written.map_err(RehearsalError::file("writing", path))
}

/// Reads a file that the step `writer` has written.
fn read(path: &Path, writer: &str) -> Result<Samples, RehearsalError> {
    let samples = fs::read(path).and_then(|json| Ok(serde_json::from_slice(&json)?));
    let with_advice = |error: std::io::Error| {
        std::io::Error::new(error.kind(), format!("{error}; {writer} release writes this file"))
    };
    samples.map_err(with_advice).map_err(RehearsalError::file("reading", path))
}

const COMMANDS: u64 = 1_000;
const BEGUN: &str = "begun.json";
const SENT: &str = "sent.json";
const ECHOED: &str = "echoed.json";
