//! Combines what the checkers of all groups have recorded.

use std::collections::BTreeMap;

use super::Group;
use crate::checker::{Counts, Leniency, Violation};
use crate::cluster::Cluster;

impl Cluster {
    /// Returns the counters and situations of the run.
    pub(crate) fn totals(&self) -> (Counts, BTreeMap<&'static str, u64>) {
        let mut counts = self.checker.counts();
        let mut sometimes = self.checker.all_sometimes();
        let crashes = counts.crashes;
        for Group { cluster, .. } in self.groups.all() {
            counts.add(&cluster.checker.counts());
            for (name, count) in cluster.checker.all_sometimes() {
                *sometimes.entry(name).or_default() += count;
            }
        }
        // A crash ends the nodes of all groups.
        counts.crashes = crashes;
        (counts, sometimes)
    }

    /// Returns what was checked and excused in any group.
    pub(crate) fn leniency(&self) -> Leniency {
        let mut leniency = self.checker.leniency();
        for Group { cluster, .. } in self.groups.all() {
            leniency.add(cluster.checker.leniency());
        }
        leniency
    }

    /// Returns the trace of the run, in which the lines of each group contain its number.
    pub(crate) fn take_trace(&self) -> Vec<String> {
        let mut lines = self.checker.take_trace();
        for Group { number, cluster, .. } in self.groups.all() {
            for line in cluster.checker.take_trace() {
                let (time, rest) = line.split_at(TIME_LEN);
                lines.push(format!("{time} group {number}:{rest}"));
            }
        }

        if !self.groups.all().is_empty() {
            lines.sort_by(|a, b| a[..TIME_LEN].cmp(&b[..TIME_LEN]));
        }
        lines.into_iter().map(|line| self.links.directory.with_labels(line)).collect()
    }

    /// Reports the violations of all groups as violations of the run.
    pub(crate) fn collect_violations(&self) {
        for Group { number, cluster, .. } in self.groups.all() {
            if let Some(Violation { invariant, what, .. }) = cluster.checker.violation() {
                self.checker.violated(invariant, format!("group {number}: {what}"));
            }
        }
    }

    /// Returns the number of messages that the nodes of each group have sent.
    pub(crate) fn group_messages(&self) -> Vec<u64> {
        let groups = self.groups.all().into_iter();
        groups.map(|group| group.cluster.checker.counts().messages).collect()
    }

    /// Describes the nodes of all groups that exist now.
    pub(crate) fn describe_groups(&self) -> String {
        let describe =
            |group: Group| format!("group {}: {}", group.number, group.cluster.describe());
        self.current_groups().into_iter().map(describe).collect::<Vec<_>>().join("\n")
    }
}

/// The length of the time at the beginning of each line of a trace.
const TIME_LEN: usize = 11;
