//! Combines the options, the environment and the file of settings.

use std::env::{self, VarError};
use std::net::ToSocketAddrs as _;
use std::path::{Path, PathBuf};
use std::{fmt::Display, io, str::FromStr, time::Duration};

use clap::Parser;
use serde::Deserialize;
use tracing::level_filters::LevelFilter;

/// The settings of this server. It does not implement `Debug`, because it contains secrets.
pub(crate) struct Settings {
    pub(crate) data: PathBuf,
    pub(crate) require_mount: bool,
    pub(crate) require_marker_file: Option<PathBuf>,
    pub(crate) name: Option<String>,
    pub(crate) http: String,
    /// Whether other machines can reach `http`. Writes then need the operator token.
    pub(crate) is_public: bool,
    pub(crate) listen: String,
    pub(crate) advertise: Option<String>,
    pub(crate) cluster: Vec<String>,
    pub(crate) single_server: bool,
    pub(crate) secret: Option<String>,
    pub(crate) tls: Option<PathBuf>,
    pub(crate) trust_network: bool,
    pub(crate) operator_token: Option<String>,
    pub(crate) join_secret: Option<String>,
    pub(crate) witness: Option<String>,
    pub(crate) witness_token: Option<String>,
    pub(crate) drain: Duration,
    pub(crate) log: LevelFilter,
}

impl Settings {
    /// Takes each setting from the first place that has it: option, environment, file, default.
    pub(crate) fn load() -> Result<Self, SettingsError> {
        let options = Options::parse();
        let file = match pick(options.config, "FLAGS_CONFIG", None)? {
            Some(path) => toml::from_str(&read(&path)?)
                .map_err(|source| SettingsError::Syntax { path, source: Box::new(source) })?,
            None => Options::default(),
        };

        let listed = variable::<String>("FLAGS_CLUSTER")?.map(|list| vec![list]);
        let lists = options.cluster.or(listed).or(file.cluster).unwrap_or_default();
        let cluster = split_addresses(&lists);

        // A missing list does not imply a single server: each server would form its own cluster.
        let single_server = pick(options.single_server, "FLAGS_SINGLE_SERVER", file.single_server)?;
        let single_server = single_server.unwrap_or(false);
        if cluster.is_empty() != single_server {
            return Err(SettingsError::Cluster);
        }

        let require_mount = pick(options.require_mount, "FLAGS_REQUIRE_MOUNT", file.require_mount)?;
        let marker_file = pick(
            options.require_marker_file,
            "FLAGS_REQUIRE_MARKER_FILE",
            file.require_marker_file,
        )?;
        let trust_network = pick(options.trust_network, "FLAGS_TRUST_NETWORK", file.trust_network)?;

        let http = pick(options.http, "FLAGS_HTTP", file.http)?;
        let http = http.unwrap_or_else(|| "127.0.0.1:8080".to_owned());
        let listen = pick(options.listen, "FLAGS_LISTEN", file.listen)?;
        let drain = pick(options.drain_seconds, "FLAGS_DRAIN_SECONDS", file.drain_seconds)?;
        let log = pick(options.log, "FLAGS_LOG", file.log)?;
        let data = pick(options.data, "FLAGS_DATA", file.data)?;
        let operator_token =
            token(options.operator_token_file, "FLAGS_OPERATOR_TOKEN", file.operator_token_file)?;
        let witness_token =
            token(options.witness_token_file, "FLAGS_WITNESS_TOKEN", file.witness_token_file)?;

        let is_public = !is_loopback(&http)?;
        if is_public && operator_token.is_none() {
            return Err(SettingsError::NoToken { http });
        }

        Ok(Self {
            data: not_empty("data", data)?.ok_or(SettingsError::NoData)?,
            require_mount: require_mount.unwrap_or(false),
            require_marker_file: not_empty("require_marker_file", marker_file)?,
            name: pick(options.name, "FLAGS_NAME", file.name)?,
            http,
            is_public,
            listen: listen.unwrap_or_else(|| "127.0.0.1:4647".to_owned()),
            advertise: pick(options.advertise, "FLAGS_ADVERTISE", file.advertise)?,
            cluster,
            single_server,
            secret: secret(options.secret_file, "FLAGS_SECRET", file.secret_file)?,
            trust_network: trust_network.unwrap_or(false),
            tls: not_empty("tls", pick(options.tls, "FLAGS_TLS", file.tls)?)?,
            operator_token,
            join_secret: secret(
                options.join_secret_file,
                "FLAGS_JOIN_SECRET",
                file.join_secret_file,
            )?,
            witness: not_empty("witness", pick(options.witness, "FLAGS_WITNESS", file.witness)?)?,
            witness_token,
            drain: Duration::from_secs(drain.unwrap_or(10)),
            log: match log {
                Some(level) => parse("log", &level)?,
                None => LevelFilter::INFO,
            },
        })
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingsError {
    #[error("set either --cluster, with the addresses of all servers, or --single-server")]
    Cluster,
    #[error("the setting `{name}` is empty: give it a value, or remove it")]
    EmptyPath { name: &'static str },
    #[error("{} is empty", path.display())]
    EmptySecret { path: PathBuf },
    #[error("{name} is invalid: {reason}")]
    Invalid { name: String, reason: String },
    #[error("no data directory is set: use --data, FLAGS_DATA, or `data` in the file of settings")]
    NoData,
    #[error("other machines can reach {http}: set --operator-token-file or FLAGS_OPERATOR_TOKEN")]
    NoToken { http: String },
    #[error(transparent)]
    Read(io::Error),
    #[error("{} is invalid", path.display())]
    Syntax { path: PathBuf, source: Box<toml::de::Error> },
}

/// A replicated service for feature flags.
///
/// Each option is also an environment variable and a key in the file of settings: --drain-seconds
/// is FLAGS_DRAIN_SECONDS and drain_seconds. Options override variables, which override the file.
/// An empty variable counts as missing. An unknown key or an empty path in the file is an error.
///
/// Secrets are not options, because other users can see the arguments of a process. Name their
/// files, or set FLAGS_SECRET, FLAGS_OPERATOR_TOKEN, FLAGS_JOIN_SECRET and FLAGS_WITNESS_TOKEN.
/// A token file contains one token, without a comment.
#[derive(Default, Deserialize, Parser)]
#[serde(deny_unknown_fields)]
struct Options {
    /// The file of settings, in TOML
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    config: Option<PathBuf>,
    /// The directory for the log and the snapshots
    #[arg(long, value_name = "DIRECTORY")]
    data: Option<PathBuf>,
    /// Do not start unless a disk is mounted at the data directory
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    require_mount: Option<bool>,
    /// Do not start unless this file exists. A relative path begins at the data directory
    #[arg(long, value_name = "FILE")]
    require_marker_file: Option<PathBuf>,
    /// The name of this server in logs and in the operator API [default: its address]
    #[arg(long)]
    name: Option<String>,
    /// The address for clients, probes and operators [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDRESS")]
    http: Option<String>,
    /// The address on which to listen for other servers [default: 127.0.0.1:4647]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
    /// The address at which other servers reach this one. Required if --listen is 0.0.0.0
    /// [default: that of --listen]
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<String>,
    /// The advertised addresses of all servers, separated by commas
    #[arg(long, value_name = "ADDRESSES")]
    cluster: Option<Vec<String>>,
    /// Form a cluster of this server alone, for development
    #[arg(long, num_args = 0, default_missing_value = "true")]
    single_server: Option<bool>,
    /// The file with the secret of the cluster, which encrypts the connections between its servers.
    /// Beyond loopback, a server needs this, --tls or --trust-network
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Use neither a secret nor certificates, because no other host can reach the peer port
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    trust_network: Option<bool>,
    /// Encrypt the connections between servers with ca.crt, tls.crt and tls.key in this directory
    #[arg(long, value_name = "DIRECTORY")]
    tls: Option<PathBuf>,
    /// The file with the token for the operator API and the console. Unless --http is a loopback
    /// address, it is required, and writes need it, too
    #[arg(long, value_name = "FILE")]
    operator_token_file: Option<PathBuf>,
    /// The file with the secret that servers need to join, of at least 16 bytes
    #[arg(long, value_name = "FILE")]
    join_secret_file: Option<PathBuf>,
    /// The witness of a cluster of two servers: a shared directory, or an http:// URL
    #[arg(long, value_name = "DIRECTORY_OR_URL")]
    witness: Option<String>,
    /// The file with the token for the URL of the witness
    #[arg(long, value_name = "FILE")]
    witness_token_file: Option<PathBuf>,
    /// How long open requests may delay a shutdown [default: 10]
    #[arg(long, value_name = "SECONDS")]
    drain_seconds: Option<u64>,
    /// The level of the log on standard error: off, error, warn, info, debug or trace
    /// [default: info]
    #[arg(long, value_name = "LEVEL")]
    log: Option<String>,
}

/// Returns whether only this machine can connect to the address for HTTP.
fn is_loopback(http: &str) -> Result<bool, SettingsError> {
    let invalid = |error| SettingsError::Invalid {
        name: "http".to_owned(),
        reason: format!("{http:?}: {error}"),
    };
    Ok(http.to_socket_addrs().map_err(invalid)?.all(|address| address.ip().is_loopback()))
}

/// Returns the addresses in comma-separated lists.
fn split_addresses(lists: &[String]) -> Vec<String> {
    lists
        .iter()
        .flat_map(|list| list.split(','))
        .map(str::trim)
        .filter(|address| !address.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Returns the option, or else the variable `name`, or else the value in the file.
fn pick<T>(option: Option<T>, name: &str, file: Option<T>) -> Result<Option<T>, SettingsError>
where
    T: FromStr<Err: Display>,
{
    Ok(if option.is_some() { option } else { variable(name)?.or(file) })
}

/// Rejects an empty path, which a template without a value produces. It would name the working
/// directory.
fn not_empty<T>(name: &'static str, path: Option<T>) -> Result<Option<T>, SettingsError>
where
    T: AsRef<Path>,
{
    let is_empty = path.as_ref().is_some_and(|path| path.as_ref().to_string_lossy().trim() == "");
    if is_empty { Err(SettingsError::EmptyPath { name }) } else { Ok(path) }
}

/// Returns a [`secret`] that is sent in an HTTP header. No request would match one with a second
/// line or a comment.
fn token(
    option: Option<PathBuf>,
    name: &str,
    file: Option<PathBuf>,
) -> Result<Option<String>, SettingsError> {
    match secret(option, name, file)? {
        Some(token) if token.contains('\n') || token.contains(" #") || token.starts_with('#') => {
            let name = name.trim_start_matches("FLAGS_").replace('_', " ").to_lowercase();
            let reason = "it must be one line without a comment".to_owned();
            Err(SettingsError::Invalid { name: format!("the {name}"), reason })
        }
        token => Ok(token),
    }
}

/// Returns the secret in the variable `name`, or in the file that a setting names.
fn secret(
    option: Option<PathBuf>,
    name: &str,
    file: Option<PathBuf>,
) -> Result<Option<String>, SettingsError> {
    if let (None, Some(secret)) = (&option, variable(name)?) {
        return Ok(Some(secret));
    }
    let Some(path) = pick(option, &format!("{name}_FILE"), file)? else { return Ok(None) };
    let secret = read(&path)?;
    if secret.is_empty() { Err(SettingsError::EmptySecret { path }) } else { Ok(Some(secret)) }
}

/// Returns an environment variable. An empty one counts as missing, because templates such as those
/// of Docker Compose and Helm produce it for a value that is not set.
fn variable<T: FromStr<Err: Display>>(name: &str) -> Result<Option<T>, SettingsError> {
    match env::var(name) {
        Ok(text) if !text.trim().is_empty() => parse(name, text.trim()).map(Some),
        Ok(_) | Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => {
            Err(SettingsError::Invalid { name: name.to_owned(), reason: "not UTF-8".to_owned() })
        }
    }
}

fn parse<T: FromStr<Err: Display>>(name: &str, text: &str) -> Result<T, SettingsError> {
    let reason = |error| format!("{text:?}: {error}");
    text.parse().map_err(|e| SettingsError::Invalid { name: name.to_owned(), reason: reason(e) })
}

/// Reads a file without its byte-order mark and its last line break.
fn read(path: &Path) -> Result<String, SettingsError> {
    kontiki::read_text(path).map_err(SettingsError::Read)
}
