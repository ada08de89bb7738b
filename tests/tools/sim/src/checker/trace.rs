//! The readable trace of a run: the actions of clients, operators, faults and servers up to the
//! first violation.

use kontiki::{Member, Membership, Role};

use super::{Checker, State};

impl Checker {
    /// Starts to record the trace.
    pub(crate) fn keep_trace(&self) {
        self.lock().trace = Some(Vec::new());
    }

    /// Starts to record the trace if `other` records it, too.
    pub(crate) fn keep_trace_like(&self, other: &Self) {
        if other.lock().trace.is_some() {
            self.keep_trace();
        }
    }

    /// Returns the lines of the trace. Empty unless it was recorded.
    pub(crate) fn take_trace(&self) -> Vec<String> {
        self.lock().trace.take().unwrap_or_default()
    }

    /// Adds a line to the trace, if it is recorded.
    pub(crate) fn note(&self, line: impl FnOnce() -> String) {
        self.lock().note(line);
    }
}

impl State {
    /// Adds a line to the trace, if it is recorded. Lines after a violation are left out, because
    /// they only show its consequences.
    pub(super) fn note(&mut self, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.trace
            && self.violation.is_none()
        {
            let seconds = self.sim.elapsed().as_secs_f64();
            lines.push(format!("{seconds:11.6} {}", short_ids(&line())));
        }
    }
}

/// Replaces the ids of simulated servers with their numbers.
pub(super) fn short_ids(text: &str) -> String {
    let mut short = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(tail) = rest.find(ID_TAIL) {
        // An id consists of the number in hexadecimal, followed by `ID_TAIL`.
        let head = tail.checked_sub(ID_HEAD).and_then(|from| rest.get(from..tail));
        let number = head.and_then(|head| u64::from_str_radix(&head.replace('-', ""), 16).ok());
        match number {
            Some(number) => {
                short.push_str(&rest[..tail - ID_HEAD]);
                short.push_str(&number.to_string());
            }
            None => short.push_str(&rest[..tail + ID_TAIL.len()]),
        }
        rest = &rest[tail + ID_TAIL.len()..];
    }

    short.push_str(rest);
    short
}

/// Describes a membership in one line.
pub(crate) fn describe_members(members: &Membership) -> String {
    let ids = |members: Vec<&Member>| {
        members.iter().map(|member| member.id.to_string()).collect::<Vec<_>>().join(" ")
    };
    format!(
        "membership {}: members [{}] voters [{}] outgoing [{}] target [{}] witness {} vacant {:?} \
         version {} held {}",
        members.index(),
        ids(members.members().collect()),
        ids(members.voters().collect()),
        ids(members.outgoing_voters().collect()),
        ids(members.target().voters().collect()),
        members.has_witness(),
        members.vacant_place(),
        members.version(),
        members.is_version_held(),
    )
}

/// Describes the difference between two memberships.
pub(super) fn difference(before: &Membership, after: &Membership) -> String {
    let mut parts = vec![format!("membership {} -> {}:", before.index(), after.index())];
    let role = |member: &Member| match member.role {
        Role::Voter => "voter",
        _ => "learner",
    };

    for member in after.members() {
        let id = member.id;
        match before.member(id) {
            None => parts.push(format!("+{id} ({}, {})", role(member), member.address)),
            Some(old) if old.role != member.role => {
                parts.push(format!("{id} {} -> {}", role(old), role(member)));
            }
            Some(old) if old.address != member.address => {
                parts.push(format!("{id} {} -> {}", old.address, member.address));
            }
            Some(_) => {}
        }
    }

    let removed = before.members().filter(|member| after.member(member.id).is_none());
    parts.extend(removed.map(|member| format!("-{}", member.id)));

    match (before.is_joint(), after.is_joint()) {
        (false, true) => parts.push("enters a joint configuration".to_owned()),
        (true, false) => parts.push("leaves a joint configuration".to_owned()),
        _ => {}
    }
    short_ids(&parts.join(" "))
}

/// The number of characters that contain the number of a simulated server.
const ID_HEAD: usize = "00000000-0000-0001".len();
/// The end of the id of every simulated server.
const ID_TAIL: &str = "-0000-000000000000";

#[cfg(test)]
mod tests {
    use kontiki::NodeId;

    use super::short_ids;
    use crate::{Case, run_traced};

    #[test]
    fn trace_shows_all_actors_and_ends_at_violation() {
        let case = Case::canary();
        let (report, lines) = run_traced(&case.options, &case.plan);
        assert!(report.violation.is_some());
        assert!(lines.last().is_some_and(|line| line.contains("violation of Canary")));
        for part in
            ["client proposes", "client receives", "role=Leader", "begins to write", "applies"]
        {
            assert!(lines.iter().any(|line| line.contains(part)), "{part}");
        }
        assert!(lines.iter().all(|line| !line.contains("timer")));
    }

    #[test]
    fn ids_are_printed_as_numbers() {
        let (one, two) = (NodeId::from(1), NodeId::from(302));
        let text = format!("server {one} votes for {two} (short: -0000-000000000000)");
        assert_eq!(short_ids(&text), "server 1 votes for 302 (short: -0000-000000000000)");
    }
}
