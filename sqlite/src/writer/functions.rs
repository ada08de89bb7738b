//! Replaces the functions of SQLite whose results would differ between servers.
//!
//! The replacements use the time and the random seed in the command's envelope, and fail if there
//! is none. They also apply in triggers and in default values.

use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};

use rand_chacha::ChaCha20Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng as _};
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{ToSqlOutput, Value, ValueRef};
use rusqlite::{Connection, Error, Result, ffi, params_from_iter};

use super::changes::ROW_CHANGED_FUNCTION;
use super::pure::{NONDETERMINISTIC_MESSAGE, TIME_FUNCTIONS};
use super::sandbox::Sandbox;
use crate::error::{extended_code, is_deterministic};
use crate::lock::lock;

/// Replaces SQLite's non-deterministic functions on this connection, so that all servers get the
/// same results. Times and random numbers then derive from values that the proposer has stored in
/// the command. Functions that describe the local server fail.
pub(super) fn install(connection: &Connection, sandbox: &Arc<Sandbox>) -> Result<()> {
    type Replacement = fn(&DeterministicFunctions, &str, &Context<'_>) -> Result<Value>;

    // The replacements hide SQLite's built-in functions, so they call those on a second connection.
    let builtins = Mutex::new(Connection::open_in_memory()?);
    let functions = Arc::new(DeterministicFunctions { sandbox: Arc::clone(sandbox), builtins });

    let register = |name, flags, replacement: Replacement| {
        let functions = AssertUnwindSafe(Arc::clone(&functions));
        // `INNOCUOUS` permits the function in triggers and views of an untrusted schema.
        let flags = flags | FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
        connection.create_scalar_function(name, ANY_ARGUMENTS, flags, move |context| {
            replacement(&functions, name, context).map_err(preserve_local_error_code)
        })
    };

    let nondeterministic = FunctionFlags::empty();
    for name in ["sqlite_source_id", "sqlite_version", "total_changes"] {
        register(name, nondeterministic, |_, name, _| Err(nondeterministic_error(name)))?;
    }
    register("random", nondeterministic, DeterministicFunctions::random)?;
    register("randomblob", nondeterministic, DeterministicFunctions::randomblob)?;
    for name in TIME_KEYWORDS {
        register(name, nondeterministic, DeterministicFunctions::time_keyword)?;
    }

    // SQLite permits only functions with this flag in indexes and generated columns. A separate
    // check after each command rejects the use of `'now'` there.
    let deterministic = FunctionFlags::SQLITE_DETERMINISTIC;
    for name in TIME_FUNCTIONS {
        register(name, deterministic, DeterministicFunctions::time)?;
    }
    Ok(())
}

/// Adds the internal SQL function with which triggers report each changed row of a `WITHOUT ROWID`
/// table, so that the row is hashed. SQLite's update hook does not cover such tables.
pub(super) fn install_row_changed(connection: &Connection, sandbox: &Arc<Sandbox>) -> Result<()> {
    let sandbox = AssertUnwindSafe(Arc::clone(sandbox));
    connection.create_scalar_function(
        ROW_CHANGED_FUNCTION,
        ANY_ARGUMENTS,
        FunctionFlags::SQLITE_UTF8,
        move |context| {
            let mut execution = sandbox.execution();
            // The triggers pass arguments, and run only in commands that have proposer inputs.
            if execution.inputs().is_none() || context.is_empty() {
                return Err(Error::UserFunctionError(
                    format!("{ROW_CHANGED_FUNCTION} is internal").into(),
                ));
            }

            // The first argument is the table, and the others are the primary key.
            let key = (1..context.len()).map(|index| match context.get_raw(index) {
                // rusqlite's conversion to `Value` would panic on invalid UTF-8.
                ValueRef::Text(text) => String::from_utf8_lossy(text).into_owned().into(),
                ValueRef::Blob(bytes) => Value::Blob(bytes.to_vec()),
                ValueRef::Integer(number) => Value::Integer(number),
                ValueRef::Null => Value::Null,
                ValueRef::Real(number) => Value::Real(number),
            });
            let table: String = context.get(0)?;
            execution.rows.add_key(&table, key.collect());
            execution.count_row(&table);
            Ok(0)
        },
    )
}

struct DeterministicFunctions {
    sandbox: Arc<Sandbox>,
    builtins: Mutex<Connection>,
}

impl DeterministicFunctions {
    fn random(&self, name: &str, context: &Context<'_>) -> Result<Value> {
        let mut bytes = [0; 8];
        self.fill_random(name, &mut bytes)?;
        check_arguments(name, context, 0)?;
        // Like SQLite, never return `i64::MIN`, for which `abs` overflows.
        let number = i64::from_le_bytes(bytes);
        Ok(Value::Integer(if number < 0 { -(number & i64::MAX) } else { number }))
    }

    fn randomblob(&self, name: &str, context: &Context<'_>) -> Result<Value> {
        // Outside of an envelope, fail before the arguments are checked.
        self.fill_random(name, &mut [])?;
        check_arguments(name, context, 1)?;

        let len = match context.get_raw(0) {
            ValueRef::Integer(len) => len,
            other => {
                let builtins = lock(&self.builtins);
                let other = ToSqlOutput::Borrowed(other);
                let cast = "SELECT coalesce(CAST(?1 AS INTEGER), 0)";
                builtins.query_row(cast, [other], |row| row.get(0))?
            }
        };

        let len = usize::try_from(len.max(1)).ok().filter(|len| *len <= MAX_BLOB_BYTES);
        let too_big = || Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_TOOBIG), None);
        let mut bytes = vec![0; len.ok_or_else(too_big)?];
        self.fill_random(name, &mut bytes).map(|()| Value::Blob(bytes))
    }

    fn fill_random(&self, name: &str, bytes: &mut [u8]) -> Result<()> {
        let mut execution = self.sandbox.execution();
        let seed = execution.inputs().ok_or_else(|| nondeterministic_error(name))?.seed;
        let new = || Box::new(ChaCha20Rng::from_seed(seed));
        execution.rng.get_or_insert_with(new).fill_bytes(bytes);
        Ok(())
    }

    fn time_keyword(&self, name: &str, context: &Context<'_>) -> Result<Value> {
        let now = self.now()?.ok_or_else(|| nondeterministic_error(name))?;
        check_arguments(name, context, 0)?;
        let function = match name {
            "current_date" => "date",
            "current_time" => "time",
            _ => "datetime",
        };
        self.call_builtin(function, vec![now.as_str().into()])
    }

    /// Calls SQLite's date or time function `name` so that all servers get the same result: `'now'`
    /// is replaced by the time that the proposer has stored in the running command.
    fn time(&self, name: &str, context: &Context<'_>) -> Result<Value> {
        let mut arguments: Vec<_> =
            (0..context.len()).map(|index| context.get_raw(index)).collect();

        // The positions of the arguments that are time values.
        let time_arguments = match name {
            "strftime" => 1..2,
            "timediff" => 0..2,
            _ => 0..1,
        };

        // Without a time value, SQLite uses the current time, too.
        let uses_clock =
            arguments.get(time_arguments.clone()).is_none_or(|values| values.iter().any(is_now));
        let now = if uses_clock { self.now()? } else { None };
        if let Some(now) = &now {
            replace_now(name, &mut arguments, time_arguments, now);
        }

        self.refuse_time_zone(name, &arguments)?;

        // There is no proposer's time between commands, and for commands in the legacy format.
        if uses_clock && now.is_none() {
            return Err(clock_or_zone_error(name));
        }

        self.call_builtin(name, arguments)
    }

    /// Fails if the arguments of the time function `name` ask for this server's time zone. A
    /// command in an envelope gets a more specific message.
    fn refuse_time_zone(&self, name: &str, arguments: &[ValueRef<'_>]) -> Result<()> {
        if !arguments.iter().any(|modifier| matches_any(modifier, &["localtime", "utc"])) {
            return Ok(());
        }
        if self.sandbox.execution().inputs().is_none() {
            return Err(clock_or_zone_error(name));
        }

        let reason = "'localtime' and 'utc' depend on the time zone of each server";
        Err(Error::UserFunctionError(format!("{name} is refused: {reason}").into()))
    }

    /// Returns the time of the envelope as text, or `None` outside of an envelope.
    fn now(&self) -> Result<Option<String>> {
        let mut execution = self.sandbox.execution();
        let Some(inputs) = execution.inputs() else { return Ok(None) };
        execution.effects.reads_current_time = true;
        drop(execution);
        let select = "SELECT datetime(?1 / 1000, 'unixepoch') || printf('.%03d', ?1 % 1000)";
        let builtins = lock(&self.builtins);
        builtins.prepare_cached(select)?.query_row([inputs.time.cast_signed()], |row| row.get(0))
    }

    fn call_builtin(&self, name: &str, arguments: Vec<ValueRef<'_>>) -> Result<Value> {
        let call = format!("SELECT {name}({})", vec!["?"; arguments.len()].join(", "));
        let arguments = params_from_iter(arguments.into_iter().map(ToSqlOutput::Borrowed));
        let builtins = lock(&self.builtins);
        builtins.prepare_cached(&call)?.query_row(arguments, |row| row.get(0))
    }
}

/// Rewrites the arguments of SQLite's date or time function `name`, so that it uses the timestamp
/// `now` instead of the clock. `times` has the positions of the time values, which modifiers
/// follow.
fn replace_now<'a>(
    name: &str,
    arguments: &mut Vec<ValueRef<'a>>,
    times: Range<usize>,
    now: &'a str,
) {
    let has_modifiers = name != "timediff";
    if has_modifiers {
        // An omitted time value means `'now'`.
        if arguments.len() == times.start {
            arguments.push("now".into());
        }
        // Drop the modifier `'utc'`, because `now` is in UTC already.
        arguments.retain(|modifier| !matches_any(modifier, &["utc"]));
    }

    for index in times {
        if let Some(time) = arguments.get_mut(index)
            && is_now(time)
        {
            // As a time value, `'subsec'` means the current time with the modifier `'subsec'`.
            let has_fraction = !matches_any(time, &["now"]);
            *time = now.into();
            if has_fraction && has_modifiers {
                arguments.push("subsec".into());
            }
        }
    }
}

fn is_now(time: &ValueRef<'_>) -> bool {
    matches_any(time, &["now", "subsec", "subsecond"])
}

/// Strips the message from a local error, such as `SQLITE_NOMEM`, so that its result code survives.
/// With a message, rusqlite would report an ordinary SQL error, and only this server would reject
/// the command.
fn preserve_local_error_code(error: Error) -> Error {
    match extended_code(&error) {
        Some(code) if !is_deterministic(&error) => {
            Error::SqliteFailure(ffi::Error::new(code), None)
        }
        _ => error,
    }
}

fn matches_any(argument: &ValueRef<'_>, words: &[&str]) -> bool {
    // SQLite reads the text only up to its first NUL, so `'now\0x'` would also read the clock.
    let text = argument.as_bytes().ok().and_then(|text| text.split(|byte| *byte == 0).next());
    words.iter().any(|word| text.is_some_and(|text| text.eq_ignore_ascii_case(word.as_bytes())))
}

fn check_arguments(name: &str, context: &Context<'_>, count: usize) -> Result<()> {
    let wrong = || format!("wrong number of arguments to function {name}()");
    if context.len() == count { Ok(()) } else { Err(Error::UserFunctionError(wrong().into())) }
}

fn clock_or_zone_error(name: &str) -> Error {
    nondeterministic_error(&format!("{name} with the current time or the time zone"))
}

fn nondeterministic_error(what: &str) -> Error {
    Error::UserFunctionError(
        format!("{what} {NONDETERMINISTIC_MESSAGE}; put the value into the command").into(),
    )
}

/// The argument count of a function that accepts any number of arguments.
const ANY_ARGUMENTS: i32 = -1;
const TIME_KEYWORDS: [&str; 3] = ["current_date", "current_time", "current_timestamp"];
/// SQLite's default limit for the size of a blob (`SQLITE_MAX_LENGTH`).
const MAX_BLOB_BYTES: usize = 1_000_000_000;
