//! Connects sent messages with received ones.

use std::collections::{BTreeMap, VecDeque};

use crate::explain::trace::{Fact, Record, Source};

/// Finds the two ends of each message. Equal messages are matched in the order in which they were sent. If one was
/// lost, the next one is matched with it.
pub(super) fn ends(records: &[Record]) -> BTreeMap<usize, usize> {
    let mut under_way: BTreeMap<(Source, Source, u64), VecDeque<usize>> = BTreeMap::new();
    let mut ends = BTreeMap::new();
    for (at, record) in records.iter().enumerate() {
        match &record.fact {
            Fact::Sent(message) => {
                let key = (record.source, message.peer, message.digest);
                under_way.entry(key).or_default().push_back(at);
            }
            Fact::Received(message) => {
                let key = (message.peer, record.source, message.digest);
                if let Some(sent) = under_way.get_mut(&key).and_then(VecDeque::pop_front) {
                    ends.extend([(at, sent), (sent, at)]);
                }
            }
            _ => {}
        }
    }
    ends
}

/// Turns the segments between clients and nodes into [`Fact::Exchange`]s of their senders.
pub(super) fn name_exchanges(records: &mut [Record]) {
    let mut connections: BTreeMap<u64, (Source, Source)> = BTreeMap::new();
    for record in records {
        match &record.fact {
            Fact::Connected { connection, from, to } => {
                let to = to.strip_suffix(":client").and_then(Source::of_host);
                if let (Some(from @ Source::Client(_)), Some(to)) = (Source::of_host(from), to) {
                    connections.insert(*connection, (from, to));
                }
            }
            Fact::Segment { connection, direction, arrives_ns } => {
                let Some(&(client, node)) = connections.get(connection) else { continue };
                let (from, to) = if *direction == 0 { (client, node) } else { (node, client) };
                let bytes = record.text.split(' ').nth(2).unwrap_or("?");
                record.text = format!("{bytes} bytes to {to}");
                record.source = from;
                record.fact = Fact::Exchange { to, arrives_ns: *arrives_ns };
            }
            _ => {}
        }
    }
}
