//! No sequence of messages that pass the inbound checks makes the engine panic, and a node restarts
//! from every state that the engine made durable.
//!
//! In half of the inputs, all servers support version 2 of kontiki's data. Entries of the log can
//! then have several commands, and the positions of these differ from the indexes of the entries.

use bytes::Bytes;
use kontiki::{Change, Member, Version, fuzzing};

use crate::input::Input;
use crate::server::{Server, accept};
use crate::wire::{self, Members, Raft, Snapshot};
use crate::{Target, meter};

pub(crate) const TARGET: Target = Target { name: "engine", run, seeds, words: &[] };

fn run(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    meter::within(MAX_MEMORY, || {
        let choice = input.below(8);
        let kontiki_version = if choice < 4 { 2 } else { 1 };
        let mut server = Server::new(1, members(choice % 4, kontiki_version), kontiki_version);
        let mut steps = 0;
        while !input.is_empty() && steps < MAX_STEPS {
            step(&mut server, &mut input);
            steps += 1;
            server.turn();
            if server.core.stop_reason().is_some() {
                return;
            }
        }
        server.run_until_idle();
        if server.core.stop_reason().is_none() {
            server.crash(true);
        }
    });
}

/// Returns a cluster of one voter, of three voters, or of three voters and a learner, or no members
/// for a node that is in no cluster yet.
fn members(kind: usize, kontiki_version: u32) -> Vec<Member> {
    let count = [3, 1, 3, 0][kind];
    let mut members: Vec<Member> = (1..=count).map(member).collect();
    if kind == 2 {
        members.push(Member { role: kontiki::Role::Learner, ..member(4) });
    }
    if kontiki_version > 1 {
        // Members that have announced no version support only the first one.
        for member in &mut members {
            member.version = Version { kontiki: kontiki_version, application: 1 };
        }
    }
    members
}

fn member(number: u64) -> Member {
    Member::voter(number.into(), format!("a{number}")).with_name(format!("n{number}"))
}

fn step(server: &mut Server, input: &mut Input<'_>) {
    match input.below(32) {
        0..=8 => reply(server, input),
        9..=15 => {
            let (from, raft) = (peer(input), message(server, input));
            server.message(from, raft);
        }
        16..=17 => (0..1 + input.below(40)).for_each(|_| server.core.handle_tick()),
        18..=20 => server.finish_write(),
        21 => drop(server.begin_write()),
        22..=23 => drop(server.apply()),
        24 => {
            let (length, count) = (input.below(100), 1 + input.below(4) as u8);
            server.propose((0..count).map(|number| Bytes::from(vec![number; length])).collect());
        }
        25 => {
            let change = change(input);
            // The engine may reject the change.
            let _ = server.core.change(&change);
        }
        26 => {
            let (from, raft) = (peer(input), snapshot(server, input));
            // A node receives an outdated snapshot only in the short time before it notices that
            // the snapshot is outdated. Such snapshots are therefore rare.
            let index = raft.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
            if index > server.core.commit() || input.rarely(4) {
                server.snapshot(from, raft);
            }
        }
        27 => server.take_snapshot(input.below(4) as u64),
        28 => crash(server, input.byte()),
        29 => other(server, input),
        30 => elect(server, input.flag()),
        _ => server.run_until_idle(),
    }
}

fn crash(server: &mut Server, choices: u8) {
    let written = choices & 1 != 0;
    // Without batches, a state on the disk is like a newer snapshot.
    if server.supports_batches() && choices & 2 != 0 {
        server.crash_with_state(written, u64::from(choices >> 2));
    } else {
        server.crash(written);
    }
}

fn other(server: &mut Server, input: &mut Input<'_>) {
    let peer = peer(input);
    match input.below(4) {
        0 => drop(server.core.read(input.number())),
        1 => server.core.handle_transfer(peer),
        2 => server.core.handle_unreachable(peer),
        _ => {
            server.snapshot_sends.clear();
            server.core.handle_snapshot_sent(peer, input.flag());
        }
    }
}

/// Advances time until the node leads, and has raised the version of the cluster. All peers, or
/// only one of them, grant their vote and accept the first entries of the leader.
fn elect(server: &mut Server, all: bool) {
    for _ in 0..60 {
        let has_failed = server.core.stop_reason().is_some();
        if has_failed || server.core.can_serve() && server.raise_version() {
            return;
        }
        server.core.handle_tick();
        server.run_until_idle();
        for (to, message) in std::mem::take(&mut server.sent) {
            let response = accept(&message).filter(|_| all || to == 2);
            if let Some(response) = response {
                server.message(to, response);
            }
        }
    }
}

/// Responds to a sent message as its receiver, correctly in most cases.
fn reply(server: &mut Server, input: &mut Input<'_>) {
    if server.sent.is_empty() {
        return;
    }
    let at = server.sent.len() - 1 - input.below(server.sent.len());
    let (to, sent) = server.sent[at].clone();
    let Some(mut response) = accept(&sent) else { return };
    if input.rarely(4) {
        response.reject = true;
        response.index = edge(server, input);
        response.reject_hint = edge(server, input);
        response.log_term = term(server, input);
    }
    if input.rarely(8) {
        set_arbitrary_field(&mut response, server, input);
    }
    server.message(to, response);
}

/// Sets one field to an arbitrary value.
fn set_arbitrary_field(raft: &mut Raft, server: &Server, input: &mut Input<'_>) {
    match input.below(10) {
        0 => raft.kind = input.byte() % wire::KINDS,
        1 => raft.reject = !raft.reject,
        2 => raft.term = term(server, input),
        3 => raft.log_term = term(server, input),
        4 => raft.index = edge(server, input),
        5 => raft.commit = edge(server, input),
        6 => raft.commit_term = term(server, input),
        7 => raft.reject_hint = edge(server, input),
        8 => raft.request_snapshot = edge(server, input),
        _ => raft.context = input.bytes(17).to_vec(),
    }
}

/// Returns a message of any kind that a peer might send, possibly with invalid fields.
fn message(server: &Server, input: &mut Input<'_>) -> Raft {
    let mut raft = Raft { kind: input.byte() % wire::KINDS, ..Raft::default() };
    raft.term = server.core.term() + u64::from(input.rarely(3));
    match raft.kind {
        wire::APPEND => {
            let last = server.last();
            (raft.index, raft.log_term) = (last.index, last.term);
            if input.flag() {
                raft.index = edge(server, input);
                raft.log_term = term(server, input);
            }
            raft.commit = edge(server, input);
            raft.entries = entries(&raft, server, input);
        }
        wire::HEARTBEAT => raft.commit = server.core.entry(server.core.commit()),
        wire::SNAPSHOT => return snapshot(server, input),
        _ => {
            let last = server.last();
            (raft.index, raft.log_term) = (last.index, last.term);
        }
    }
    if input.rarely(3) {
        set_arbitrary_field(&mut raft, server, input);
    }
    if input.rarely(16) {
        raft.entries = entries(&raft, server, input);
    }
    raft
}

fn entries(raft: &Raft, server: &Server, input: &mut Input<'_>) -> Vec<wire::Entry> {
    let mut entries = Vec::new();
    let mut term = raft.log_term.min(raft.term);
    for next in 1..=input.below(5) as u64 {
        if input.rarely(3) {
            term = raft.term;
        }
        let mut entry =
            wire::Entry { term, index: raft.index.wrapping_add(next), ..Default::default() };
        entry.kind =
            input.pick(&[0, 0, 0, wire::CHANGE, wire::CHANGE, wire::INTERNAL, wire::EMPTY]);
        entry.data = match entry.kind {
            wire::CHANGE => record(server, input),
            wire::EMPTY => Vec::new(),
            wire::INTERNAL if server.supports_batches() => batch(input),
            _ => vec![7; input.below(60)],
        };
        if input.rarely(16) {
            entry.index = edge(server, input);
        }
        if input.rarely(16) {
            entry.term = self::term(server, input);
        }
        entries.push(entry);
    }
    entries
}

/// Returns the content of an entry with several commands, which is sometimes invalid.
fn batch(input: &mut Input<'_>) -> Vec<u8> {
    let commands: Vec<_> = (0..input.below(5)).map(|_| vec![7; input.below(20)]).collect();
    let mut batch = wire::batch(input.pick(&[0, 4]), &commands);
    if input.rarely(4) {
        let at = input.below(batch.len());
        batch[at] = input.byte();
    }
    batch
}

/// Returns the record of a change: a planned one, an empty one (which leaves a joint
/// configuration), or arbitrary bytes.
fn record(server: &Server, input: &mut Input<'_>) -> Vec<u8> {
    match input.below(4) {
        0 => Vec::new(),
        1 => {
            let mut out = vec![input.below(4) as u8];
            for _ in 0..out[0] {
                out.push(input.byte() % 3);
                out.extend((input.below(6) as u64).to_le_bytes());
            }
            let members = any_members(server, input);
            out.extend(Members { index: 0, outgoing: Vec::new(), ..members }.encode());
            out
        }
        _ => {
            let planned = fuzzing::plan(server.core.membership(), &change(input));
            planned.ok().flatten().map(|record| record.to_vec()).unwrap_or_default()
        }
    }
}

/// Returns the head of a snapshot with a plausible or an arbitrary membership.
fn snapshot(server: &Server, input: &mut Input<'_>) -> Raft {
    let mut raft = Raft { kind: wire::SNAPSHOT, term: server.core.term(), ..Raft::default() };
    raft.term += u64::from(input.rarely(3));
    let (mut entry, mut term) = (server.last().index + input.below(8) as u64, raft.term);
    if input.rarely(4) {
        entry = edge(server, input);
        term = self::term(server, input);
    }
    let system = match input.below(4) {
        0 => {
            let mut members = any_members(server, input);
            if server.supports_batches() {
                // It is also the entry after which others can have several commands.
                members.index = members.index.clamp(1, entry.max(1));
            }
            members.encode()
        }
        1 => fuzzing::encode_membership(server.core.membership()).to_vec(),
        _ => {
            let members = (1..=1 + input.below(5) as u64).map(member).collect();
            fuzzing::encode_membership(&fuzzing::first_membership(members)).to_vec()
        }
    };
    // The index of a snapshot is a position, unlike those in other messages.
    let index = fuzzing::position_in(Bytes::copy_from_slice(&system), entry);
    raft.snapshot = Some(Snapshot { term, index, size: 0, system, from: None });
    raft
}

/// Returns a membership that may be inconsistent: duplicate members, no members, or old voters that
/// are in no other list.
fn any_members(server: &Server, input: &mut Input<'_>) -> Members {
    let mut members = Members { version: 1, index: input.below(8) as u64, ..Members::default() };
    let kontiki_version = if server.supports_batches() { 2 } else { 1 };
    members.active = [kontiki_version, 1 + input.below(3) as u32];
    for group in [&mut members.members, &mut members.outgoing] {
        for _ in 0..input.below(4) {
            let mut id = wire::id(1 + input.below(6) as u64);
            id[15] = u8::from(input.rarely(8));
            let (role, address) = (input.byte() & 1, vec![b'a', id[7]]);
            group.push(wire::Member { id, role, address, ..wire::Member::default() });
        }
        group.sort_by_key(|member| member.id);
        group.dedup_by_key(|member| member.id);
    }
    members
}

fn change(input: &mut Input<'_>) -> Change {
    let (one, two) = (1 + input.below(6) as u64, 1 + input.below(6) as u64);
    match input.below(8) {
        6 => Change::HoldVersion(input.flag()),
        7 => Change::RaiseVersion,
        0 => Change::Add(member(one)),
        1 => Change::Demote(one.into()),
        2 => Change::Promote(one.into()),
        3 => Change::Remove(one.into()),
        4 => Change::Replace { old: one.into(), new: member(two) },
        _ => Change::Add(Member { role: kontiki::Role::Learner, ..member(one) }),
    }
}

fn peer(input: &mut Input<'_>) -> u64 {
    input.pick(&[2, 2, 2, 3, 3, 4, 5, 1, u64::MAX])
}

/// Returns the index of an entry that is close to a significant one, or far from all of them.
fn edge(server: &Server, input: &mut Input<'_>) -> u64 {
    let core = &server.core;
    let positions = [
        core.last().index,
        core.commit(),
        core.applied().index,
        core.snapshot().map_or(0, |meta| meta.log_id.index),
        core.membership().index(),
    ];
    let near = positions.map(|position| core.entry(position));
    match input.below(16) {
        15 => input.pick(&[u64::MAX, u64::MAX - 1, 1 << 63, (1 << 63) - 1, u64::from(u32::MAX)]),
        14 => input.number(),
        13 => 0,
        12 => server.last().index.saturating_add(input.below(256) as u64),
        _ => input.pick(&near).saturating_add(input.below(5) as u64).saturating_sub(2),
    }
}

fn term(server: &Server, input: &mut Input<'_>) -> u64 {
    let now = server.core.term();
    match input.below(16) {
        15 => input.pick(&[u64::MAX, u64::MAX - 1, 1 << 63, (1 << 63) - 1]),
        14 => 0,
        13 => input.number(),
        10..=12 => now.saturating_add(input.below(4) as u64),
        8..=9 => now.saturating_sub(input.below(4) as u64),
        6..=7 => server.core.last().term,
        _ => now,
    }
}

fn seeds() -> Vec<Vec<u8>> {
    crate::corpus::choices(&[], 48, 400)
}

/// The maximum number of steps of one input.
const MAX_STEPS: usize = 400;
const MAX_MEMORY: usize = 16 << 20;
