//! Runs the tests in `scripts`. Each line is an input; the text after `=>` and the indented lines
//! below it are its complete result. No server may stop unless a line expects it.
//!
//! | line | meaning |
//! |---|---|
//! | `test NAME` | begins a test |
//! | `start (1 2)&&(1) learners=(3) …` | starts these members; see [`start`] for the options |
//! | `2>1 Append term=2 at=1:1 …` | server 1 receives a message; see [`message`] for the fields |
//! | `inspect 2>1 …` | prints the verdict on a message, which has no effect |
//! | `1: role=Leader, term=2` | checks these parts of the state; see [`state`] |
//! | `elect 1`, `campaign 1` | ticks one server until it serves, or until it is a candidate |
//! | `elect`, `tick 4` | ticks all servers until one serves, or this often |
//! | `propose 1 a`, `propose 1 a 50` | proposes a command once, or this often |
//! | `change 1 add learner 4`, `transfer 1 2`, `read 1 ROUND`, `snapshot 1 KEEP` | other calls |
//! | `isolate 1 2` | cuts off exactly these servers |
//! | `join 4`, `crash 1 2` | starts an uninitialized server; restarts these |
//! | `disk 1 slow`, `disk 1 fast` | selects whether writes wait for `persist` |
//! | `write 1 [quietly]`, `persist 1` | begins and prints the next write; ends the oldest one |
//! | `apply 1`, `sent Snapshot` | prints the next apply job; counts the messages of a kind |
//! | `settle` | delivers all messages, as ticks and calls do unless their line ends with `&` |

use std::sync::Arc;

use super::cluster::{Cluster, Disk, Random, Server, learner, voter};
use crate::common::id::RaftId;
use crate::common::limits::Limits;
use crate::config::Config;
use crate::core::engine::tests::TRANSFER;
use crate::core::history::notation;
use crate::membership::{Change, ChangeOptions, Membership};
use crate::storage::{Entry, EntryKind, SnapshotMeta};
use crate::transport::{RaftKind, RaftMessage};

macro_rules! scripts {
    ($($name:ident),*) => {$(
        #[test]
        fn $name() {
            for lag_seed in [None, Some(1), Some(2)] {
                run(include_str!(concat!("scripts/", stringify!($name), ".txt")), lag_seed);
            }
        }
    )*};
}

scripts!(catching_up, elections, inspect, leases, membership, rules);

fn run(text: &str, lag_seed: Option<u64>) {
    let (mut cluster, mut test) = (Cluster::of(&[]), "");
    let mut lines = (1..).zip(text.lines()).peekable();
    while let Some((number, line)) = lines.next() {
        let line = line.split('#').next().unwrap().trim();
        let (input, result) = line.split_once(" => ").unwrap_or((line, ""));
        let mut expected: Vec<&str> = result.lines().collect();
        while let Some((_, more)) = lines.next_if(|(_, line)| line.starts_with(' ')) {
            expected.push(more.trim());
        }
        let mut found = Vec::new();
        match input.split_whitespace().collect::<Vec<_>>()[..] {
            [] => {}
            ["test", name] => {
                println!("{name}, lag seed {lag_seed:?}");
                test = name;
            }
            ["start", ..] => cluster = Cluster { lags: lag_seed.map(Random), ..start(input) },
            [id, ..] if id.ends_with(':') => {
                let server = cluster.server(int(&id[..id.len() - 1]));
                expected = input[id.len()..].trim().split(", ").collect();
                found.extend(expected.iter().map(|part| state(server, part)));
            }
            [ref words @ .., "&"] => found = execute(&mut cluster, words, false),
            ref words => found = execute(&mut cluster, words, true),
        }
        assert_eq!(found, expected, "{test}, line {number}: {input}");
        cluster.servers.retain(|_, server| {
            server.check_state();
            let reason = server.node.stop_reason();
            let is_expected = expected.iter().any(|line| line.starts_with("stops"));
            assert!(reason.is_none() || is_expected, "{test}, line {number}: {reason:?}");
            reason.is_none()
        });
    }
}

/// The options are `term` and `entries` on the disks, and some settings.
fn start(line: &str) -> Cluster {
    let ids = |prefix: &str| {
        let list = line.split_once(prefix).and_then(|(_, rest)| rest.split(')').next());
        list.unwrap_or_default().split_whitespace().map(int)
    };
    let members = ids("start (").map(voter).chain(ids("learners=(").map(learner));
    let mut membership = Membership::first(members);
    membership.outgoing = ids("&&(").map(|id| (id.into(), voter(id))).collect();
    let (mut disk, mut config) = (Disk::bootstrapped(&membership), Config::default());
    for option in line.rsplit(')').next().unwrap().split_whitespace() {
        match option.split_once('=').unwrap_or((option, "")) {
            ("term", term) => disk.hard_state.term = int(term),
            ("entries", list) => disk.entries = entries(list),
            ("max_log_cache_bytes", max) => config.max_log_cache_bytes = int(max),
            ("lease_reads", _) => config.lease_reads = true,
            ("max_write_bytes", max) => {
                let mut limits = Limits::default();
                limits.max_write_bytes.set_max(max.parse().unwrap());
                config.limits = Arc::new(limits);
            }
            _ => panic!("unknown option {option}"),
        }
    }
    let ids = membership.members().map(|member| member.id.raft_id());
    let servers = ids.map(|id| (id, Server::new(id, disk.clone(), &config))).collect();
    Cluster { servers, ..Cluster::of(&[]) }
}

fn execute(cluster: &mut Cluster, words: &[&str], settles: bool) -> Vec<String> {
    let mut result = Vec::new();
    let id = || int(words[1]);
    match *words {
        ["elect"] => result.push(cluster.elect().to_string()),
        ["elect" | "campaign", _] => cluster.campaign(id(), words[0] == "elect"),
        ["tick", count] => cluster.tick(count.parse().unwrap()),
        ["propose", _, command, ref count @ ..] => {
            let count = count.first().map_or(1, |count| count.parse().unwrap());
            let commands = vec![command.to_owned().into(); count];
            cluster.node(id()).handle_entries(EntryKind::Application, commands).unwrap();
        }
        ["change", _, ref how @ ..] => {
            let changed = cluster.node(id()).change(&change(how), ChangeOptions::default());
            result.extend(changed.map(Option::unwrap).err().map(variant));
        }
        ["transfer", _, to] => cluster.node(id()).handle_transfer(RaftId(int(to))),
        ["read", _, round] => {
            result.extend(
                (!cluster.node(id()).handle_read(1, int(round))).then(|| "rejected".into()),
            );
        }
        ["snapshot", _, keep] => cluster.snapshot(id(), int(keep)),
        ["crash", ref ids @ ..] => ids.iter().for_each(|id| cluster.crash(int(id))),
        ["sent", kind] => {
            let sent = cluster.sent.iter().filter(|(.., message)| variant(message.kind) == kind);
            result.push(sent.count().to_string());
        }
        ["apply", _] => result.extend(cluster.node(id()).take_apply().map(|job| {
            format!("{}, {} from disk", job.last, job.missing.end.0 - job.missing.start.0)
        })),
        ["write", _, "quietly"] => drop(write(cluster.server(id()))),
        ["isolate", ref ids @ ..] => cluster.isolated = ids.iter().copied().map(int).collect(),
        ["join", _] => cluster.add_uninitialized(id()),
        ["disk", _, speed] => cluster.server(id()).writes_immediately = speed == "fast",
        ["write", _] => result = write(cluster.server(id())),
        ["persist", _] => {
            let messages = cluster.server(id()).finish_write();
            cluster.in_flight.extend(messages.into_iter().map(|outgoing| (id(), outgoing)));
        }
        ["settle"] => {}
        ["inspect", ref fields @ ..] => {
            let (from, to, mut message) = message(cluster, fields);
            result.push(variant(cluster.node(to).engine.inspection(from, &mut message)));
        }
        _ => {
            let (from, to, message) = message(cluster, words);
            cluster.node(to).handle_message(RaftId(from), message);
            result.extend(
                (std::mem::take(&mut cluster.node(to).output().malformed) > 0)
                    .then(|| "Malformed".to_owned()),
            );
            result.extend(
                cluster.node(to).stop_reason().map(|why| format!("stops: {}", variant(why))),
            );
        }
    }
    if settles && ["change", "propose", "read", "settle", "transfer"].contains(&words[0]) {
        cluster.settle();
    }
    result
}

/// Returns the sender, the receiver and the message. A snapshot has the members of the receiver.
fn message(cluster: &mut Cluster, words: &[&str]) -> (u64, u64, RaftMessage) {
    use RaftKind::{Append, Heartbeat, PreVote, Snapshot, TimeoutNow, Vote};
    use RaftKind::{AppendResponse, HeartbeatResponse, PreVoteResponse, VoteResponse};
    let (from, to) = words[0].split_once('>').expect("an input");
    let requests = [Append, Heartbeat, PreVote, Snapshot, TimeoutNow, Vote].into_iter();
    let responses = [AppendResponse, HeartbeatResponse, PreVoteResponse, VoteResponse];
    let kind = requests.chain(responses).find(|kind| variant(kind) == words[1]).unwrap();
    let mut message = RaftMessage { kind, ..RaftMessage::default() };
    for field in &words[2..] {
        match field.split_once('=').unwrap_or((field, "")) {
            ("term", term) => message.term = int(term),
            ("at", id) => message.log_id = id.parse().unwrap(),
            ("entries", list) => message.entries = entries(list),
            ("commit", index) => message.commit = int(index),
            ("commit_term", term) => message.commit_term = int(term),
            ("reject", _) => message.reject = true,
            ("hint", index) => message.reject_hint = int(index),
            ("transfer", _) => message.context = TRANSFER.into(),
            ("snapshot", id) => {
                let system = cluster.node(int(to)).membership().encode();
                let log_id = id.parse().unwrap();
                message.snapshot = Some(SnapshotMeta { log_id, system, size_bytes: 0 });
            }
            _ => panic!("unknown field {field}"),
        }
    }
    (int(from), int(to), message)
}

fn change(words: &[&str]) -> Change {
    let member = |role, id| if role == "voter" { voter(int(id)) } else { learner(int(id)) };
    match *words {
        ["add", role, id] => Change::Add(member(role, id)),
        ["promote", id] => Change::Promote(int(id).into()),
        ["remove", id] => Change::Remove(int(id).into()),
        ["replace", old, role, id] => {
            Change::Replace { old: int(old).into(), new: member(role, id) }
        }
        _ => panic!("unknown change {words:?}"),
    }
}

/// Begins the next write. Returns its content, and the messages that wait for it.
fn write(server: &mut Server) -> Vec<String> {
    let Some(job) = server.node.take_write() else { return Vec::new() };
    let ids: Vec<String> = job.batch.entries.iter().map(|entry| entry.log_id.to_string()).collect();
    let state =
        job.batch.hard_state.map(|state| format!(" term={} commit={}", state.term, state.commit));
    let sync = if job.batch.sync { " sync" } else { "" };
    let mut lines = vec![format!("entries={}{}{sync}", ids.join(","), state.unwrap_or_default())];
    lines.extend(job.then_send.iter().map(|outgoing| {
        let RaftMessage { kind, term, log_id, .. } = outgoing.message;
        format!("{:?}>{:?} {kind:?} term={term} at={log_id}", server.node.raft_id(), outgoing.to)
    }));
    server.writing.push_back(job);
    lines
}

/// Returns `NAME=VALUE` for the name with which `part` begins.
fn state(server: &Server, part: &str) -> String {
    let (name, node) = (part.split('=').next().unwrap(), &server.node);
    let commands = server.applied.iter().map(|(_, command)| String::from_utf8_lossy(command));
    let value = match name {
        "applied" => node.applied().to_string(),
        "cached" => node.cached_bytes().to_string(),
        "changes" => server.changes.iter().map(variant).collect::<Vec<_>>().join(","),
        "commands" => commands.collect::<Vec<_>>().join(","),
        "commit" => node.commit().to_string(),
        "last" => node.last().to_string(),
        "leader" => node.leader().map_or(0, |id| id.0).to_string(),
        "members" => notation(node.membership()),
        "proposes" => node.can_propose().to_string(),
        "reads" => format!("{:?}", server.reads).replace(' ', ""),
        "role" => variant(node.role()),
        "snapshot" => server.disk.snapshot.clone().unwrap_or_default().log_id.to_string(),
        "staging" => (1..9u64)
            .filter(|id| node.membership().is_staging((*id).into()))
            .map(|id| id.to_string())
            .collect(),
        "term" => node.term().to_string(),
        "transfer" => node.transfer_target().map_or(0, |id| id.0).to_string(),
        _ => panic!("unknown state {name}"),
    };
    format!("{name}={value}")
}

fn entries(list: &str) -> Vec<Entry> {
    list.split(',').map(|id| Entry::application(id.parse().unwrap(), b"x")).collect()
}

fn variant<T: std::fmt::Debug>(value: T) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}

fn int(text: &str) -> u64 {
    if text == "max" { u64::MAX } else { text.parse().unwrap() }
}
