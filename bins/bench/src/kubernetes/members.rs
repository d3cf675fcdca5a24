//! The part of the report that shows each member.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::meters::Reading;
use crate::Host;

/// What the largest Kubernetes clusters write.
const TARGET_WRITES_PER_SECOND: u32 = 16_000;
const MIB: f64 = (1 << 20) as f64;

/// What the members have used under load.
pub(super) struct MemberUsage {
    pub(super) members: Vec<Reading>,
    /// The time between the readings.
    pub(super) seconds: f64,
    /// The acknowledged writes in that time. Not 0.
    pub(super) writes: u64,
}

impl MemberUsage {
    /// The cores that this CPU time would take at the target rate, if each write took as much as here.
    fn cores_at_target(&self, cpu_seconds: f64) -> f64 {
        cpu_seconds / self.writes as f64 * f64::from(TARGET_WRITES_PER_SECOND)
    }

    fn cpu_json(&self, cpu_seconds: Option<f64>) -> Value {
        json!({
            "cpu_seconds": cpu_seconds,
            "cores": cpu_seconds.map(|seconds| seconds / self.seconds),
            "calculated_cores_at_16000_writes_per_second": cpu_seconds.map(|seconds| self.cores_at_target(seconds)),
        })
    }

    pub(super) fn json(&self) -> Value {
        let member = |member: &Reading| {
            let threads = member.threads.iter().map(|(name, time)| {
                let mut thread = self.cpu_json(Some(time.cpu_seconds));
                thread["count"] = time.count.into();
                (name.clone(), thread)
            });
            let causes = member.written_bytes_by_cause.iter().map(|(cause, bytes)| (cause, bytes / MIB));
            json!({
                "endpoint": member.endpoint,
                "is_leader": member.is_leader,
                "process": self.cpu_json(member.cpu_seconds),
                "threads": threads.collect::<Map<_, _>>(),
                "written_mib": member.written_bytes.map(|bytes| bytes / MIB),
                "written_mib_by_cause": causes.collect::<BTreeMap<_, _>>(),
            })
        };
        json!({ "seconds": self.seconds, "writes": self.writes, "members": Vec::from_iter(self.members.iter().map(member)) })
    }

    /// A table of the CPU time, and one of the bytes written. Each is left out if no member reports that.
    pub(super) fn text(&self, host: &dyn Host, server: &str) -> String {
        let mut text = String::new();
        if self.members.iter().any(|member| member.cpu_seconds.is_some()) {
            text += &format!(
                "\n{server}: CPU seconds in {:.1} s under load, with {} writes. In brackets, calculated: the cores at \
                 {TARGET_WRITES_PER_SECOND} writes per second, if CPU time grows linearly; too high unless this load ran at full speed\n{}",
                self.seconds,
                self.writes,
                host.table(&self.cpu_rows())
            );
        }
        if self.members.iter().any(|it| it.written_bytes.is_some() || !it.written_bytes_by_cause.is_empty()) {
            text += &format!("\n{server}: MiB written under load\n{}", host.table(&self.written_rows()));
        }
        text
    }

    fn row(&self, title: &str, cell: impl Fn(&Reading) -> Option<String>) -> Vec<String> {
        let cells = self.members.iter().map(|member| cell(member).unwrap_or_else(|| "-".to_owned()));
        std::iter::once(title.to_owned()).chain(cells).collect()
    }

    fn headings(&self, title: &str) -> Vec<String> {
        let role = |member: &Reading| if member.is_leader == Some(true) { ", leader" } else { "" };
        self.row(title, |member| Some(format!("{}{}", member.endpoint, role(member))))
    }

    /// The busiest threads come first. Idle ones are left out.
    fn cpu_rows(&self) -> Vec<Vec<String>> {
        let cell = |seconds: f64| format!("{seconds:>7.2} ({:.2})", self.cores_at_target(seconds));
        let mut totals = BTreeMap::<&str, f64>::new();
        for (name, time) in self.members.iter().flat_map(|member| &member.threads) {
            *totals.entry(name).or_default() += time.cpu_seconds;
        }
        let mut totals = Vec::from_iter(totals.into_iter().filter(|(_, seconds)| *seconds > 0.0));
        totals.sort_by(|one, other| other.1.total_cmp(&one.1));
        let mut rows = vec![self.headings("thread")];
        for (name, _) in totals {
            let counts = self.members.iter().filter_map(|member| Some(member.threads.get(name)?.count));
            let count = counts.max().filter(|count| *count > 1);
            let title = count.map_or(name.to_owned(), |count| format!("{name}, {count} threads"));
            rows.push(self.row(&title, |member| Some(cell(member.threads.get(name)?.cpu_seconds))));
        }
        rows.push(self.row("whole process", |member| member.cpu_seconds.map(cell)));
        rows
    }

    fn written_rows(&self) -> Vec<Vec<String>> {
        let cell = |bytes: &f64| format!("{:>7.1}", bytes / MIB);
        let causes = BTreeSet::from_iter(self.members.iter().flat_map(|it| it.written_bytes_by_cause.keys()));
        let mut rows = vec![self.headings("cause")];
        for cause in causes {
            rows.push(self.row(cause, |member| member.written_bytes_by_cause.get(cause).map(cell)));
        }
        if self.members.iter().any(|member| member.written_bytes.is_some()) {
            rows.push(self.row("all, as Linux counts", |member| member.written_bytes.as_ref().map(cell)));
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use etcd::ThreadTime;

    use super::*;

    #[test]
    fn each_member_has_a_column_and_cores_are_scaled_to_the_target() {
        let mut member = Reading::default();
        (member.endpoint, member.is_leader, member.cpu_seconds) = ("a:1".to_owned(), Some(true), Some(5.0));
        for (name, cpu_seconds, count) in [("clients", 1.0, 3), ("idle", 0.0, 1), ("main", 4.0, 1)] {
            member.threads.insert(name.to_owned(), ThreadTime { cpu_seconds, count });
        }
        member.written_bytes_by_cause.insert("log".to_owned(), 3.0 * MIB);
        let usage = MemberUsage { members: vec![member, Reading::default()], seconds: 10.0, writes: 40_000 };
        let lines = |rows: Vec<Vec<String>>| Vec::from_iter(rows.iter().map(|row| row.join("|")));
        assert_eq!(
            lines(usage.cpu_rows()),
            [
                "thread|a:1, leader|",
                "main|   4.00 (1.60)|-",
                "clients, 3 threads|   1.00 (0.40)|-",
                "whole process|   5.00 (2.00)|-"
            ]
        );
        assert_eq!(lines(usage.written_rows())[1..], ["log|    3.0|-"]);
        let member = &usage.json()["members"][0];
        let main = json!({ "count": 1, "cpu_seconds": 4.0, "cores": 0.4, "calculated_cores_at_16000_writes_per_second": 1.6 });
        assert_eq!(
            (&member["threads"]["main"], &member["written_mib_by_cause"]),
            (&main, &json!({ "log": 3.0 }))
        );
    }
}
