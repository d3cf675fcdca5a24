//! Merges the reports of the members into the tables that an operator sees.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::names::{self, ClientKind, DEPTH_MAX};
use super::recent::HISTORY_SECONDS;
use super::report::{RATE_SECONDS, Report};
use super::stored::Sizes;
use super::tally::{Latencies, Table, Tally};

/// What the rows are sorted by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Order {
    /// Reads and writes.
    #[default]
    Requests,
    /// Bytes in both directions.
    Bytes,
    /// Open watches.
    Watchers,
    /// The stored size. Nothing records who wrote a key, so clients are sorted by the bytes that they send.
    Stored,
}

impl Order {
    const fn measure(self, tally: &Tally) -> u64 {
        match self {
            Self::Requests => tally.reads.saturating_add(tally.writes),
            Self::Bytes => tally.bytes_in.saturating_add(tally.bytes_out),
            Self::Watchers => tally.watchers,
            Self::Stored => tally.stored_bytes,
        }
    }

    const fn of_client(self, tally: &Tally) -> u64 {
        if matches!(self, Self::Stored) { tally.bytes_in } else { self.measure(tally) }
    }
}

/// What [`Monitor::top`](crate::server::Monitor::top) shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopOptions {
    /// What the rows are sorted by.
    pub order: Order,
    /// The segments of a prefix, from 1 to [`DEPTH_MAX`]. By default one, and more within a prefix that has most of the load.
    pub depth: Option<usize>,
    /// The most prefixes, and the same for clients.
    pub rows_max: usize,
}

impl Default for TopOptions {
    fn default() -> Self {
        Self { order: Order::default(), depth: None, rows_max: 20 }
    }
}

/// The load of a cluster, a prefix or a client. Rates are per second, over the last four to five seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Load {
    /// The rate of ranges, of transactions that only read, of new watches, and of renewals and reports of leases.
    pub reads: f64,
    /// The rate of commands.
    pub writes: f64,
    /// The rate of bytes of keys and values in requests.
    pub bytes_in: f64,
    /// The same in answers and events.
    pub bytes_out: f64,
    /// The open watches.
    pub watchers: u64,
    /// The keys that exist; 0 for a client.
    pub keys: u64,
    /// Their size with their newest values, before any compression; 0 for a client.
    pub stored_bytes: u64,
}

impl Load {
    fn of(tally: &Tally) -> Self {
        let Tally { reads, writes, bytes_in, bytes_out, watchers, keys, stored_bytes } = *tally;
        let [reads, writes, bytes_in, bytes_out] =
            [reads, writes, bytes_in, bytes_out].map(|count| count as f64 / RATE_SECONDS as f64);
        Self { reads, writes, bytes_in, bytes_out, watchers, keys, stored_bytes }
    }
}

/// The load under a prefix, without that of longer prefixes that have their own rows.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct PrefixRow {
    /// Empty for ranges whose keys have nothing in common.
    pub prefix: Vec<u8>,
    /// Its load.
    pub load: Load,
}

/// The load of a client, over all its connections.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct ClientRow {
    /// What `name` is.
    pub kind: ClientKind,
    /// The user, the name in the certificate, or the host.
    pub name: String,
    /// Its load.
    pub load: Load,
    /// Where its busiest connection comes from. Empty if none stands out among very many.
    pub busiest_address: String,
    /// That connection's part of the client's load, from 0 to 1.
    pub busiest_share: f64,
}

/// The requests that have ended in one second. Latencies are at most a quarter too high, and 0 without requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sample {
    /// The number of reads, without new watches.
    pub reads: u64,
    /// The number of commands.
    pub writes: u64,
    /// The median latency of the reads.
    pub read_p50_us: u64,
    /// Their 99th percentile.
    pub read_p99_us: u64,
    /// The median latency of the commands.
    pub write_p50_us: u64,
    /// Their 99th percentile.
    pub write_p99_us: u64,
}

impl Sample {
    fn of(Latencies { reads, writes }: &Latencies) -> Self {
        Self {
            reads: reads.count(),
            writes: writes.count(),
            read_p50_us: reads.percentile_us(50),
            read_p99_us: reads.percentile_us(99),
            write_p50_us: writes.percentile_us(50),
            write_p99_us: writes.percentile_us(99),
        }
    }
}

/// The load of a cluster. Prefixes and names are chosen by clients, so escape them.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Top {
    /// The members whose requests are included.
    pub members: Vec<u64>,
    /// The other members, and why they are not.
    pub missing: Vec<(u64, String)>,
    /// The whole load, also that without a row.
    pub total: Load,
    /// The busiest prefixes first.
    pub prefixes: Vec<PrefixRow>,
    /// The busiest clients first.
    pub clients: Vec<ClientRow>,
    /// False until the keys have been counted once. The numbers of keys and their sizes are then 0.
    pub has_sizes: bool,
    /// The last 120 complete seconds, oldest first.
    pub history: Vec<Sample>,
}

impl Top {
    pub(crate) fn merge(
        reports: Vec<(u64, Result<Report, String>)>,
        sizes: Option<&Sizes>,
        options: TopOptions,
    ) -> Self {
        let mut top = Self { has_sizes: sizes.is_some(), ..Self::default() };
        let (mut total, mut prefixes) = sizes.map(|it| (it.total, it.prefixes.clone())).unwrap_or_default();
        let (mut connections, mut history) = (Table::default(), vec![Latencies::default(); HISTORY_SECONDS]);
        for (member, report) in reports {
            match report {
                Err(reason) => top.missing.push((member, reason)),
                Ok(report) => {
                    top.members.push(member);
                    total.add(&report.total);
                    report.prefixes.0.iter().for_each(|(name, tally)| prefixes.add(name, tally));
                    report.connections.0.iter().for_each(|(name, tally)| connections.add(name, tally));
                    history.iter_mut().zip(&report.history).for_each(|(sum, second)| sum.add(second));
                }
            }
        }
        Self {
            total: Load::of(&total),
            prefixes: prefix_rows(&prefixes, options),
            clients: client_rows(&connections, options),
            history: history.iter().rev().map(Sample::of).collect(),
            ..top
        }
    }
}

/// Sums up the prefixes, each at the depth that `depth` gives it.
fn group(prefixes: &Table, depth: impl Fn(&[u8]) -> usize) -> Table {
    let mut rows = Table::default();
    prefixes.0.iter().for_each(|(name, tally)| rows.add(names::prefix(name, depth(name)), tally));
    rows
}

/// Begins with one segment. It divides the busiest prefix if one part has half of the whole load, or if the prefix has nearly
/// all of it and one part stands out. So `/registry/` is divided, and a prefix with an even load on many parts is not.
fn group_by_load(prefixes: &Table, order: Order) -> Table {
    let sum = |order: Order| prefixes.0.values().map(|tally| order.measure(tally) as f64).sum::<f64>();
    let order = if sum(order) > 0.0 { order } else { Order::Stored };
    let total = sum(order);
    let busiest = |rows: &Table, within: &[u8]| {
        let parts = rows.0.iter().filter(|(name, _)| name.len() > within.len() && name.starts_with(within));
        let (name, tally) = parts.max_by_key(|(_, tally)| order.measure(tally))?;
        Some((name.clone(), order.measure(tally) as f64 / total))
    };
    let (mut rows, mut divided) = (group(prefixes, |_| 1), Vec::<Vec<u8>>::new());
    let mut candidate = busiest(&rows, b"");
    while let Some((prefix, share)) = candidate {
        divided.push(prefix.clone());
        let finer = group(prefixes, |name| {
            1 + divided
                .iter()
                .zip(1..)
                .take_while(|(above, depth)| names::prefix(name, *depth) == &above[..])
                .count()
        });
        candidate =
            busiest(&finer, &prefix).filter(|(_, part)| *part >= 0.5 || (share >= 0.9 && *part >= 0.125));
        if candidate.is_some() {
            rows = finer;
        }
    }
    rows
}

fn prefix_rows(prefixes: &Table, options: TopOptions) -> Vec<PrefixRow> {
    let rows = match options.depth {
        Some(depth) => group(prefixes, |_| depth.clamp(1, DEPTH_MAX)),
        None => group_by_load(prefixes, options.order),
    };
    let mut rows: Vec<_> = rows.0.into_iter().collect();
    let orders = [options.order, Order::Requests, Order::Bytes, Order::Stored];
    rows.sort_by_key(|(_, tally)| Reverse(orders.map(|order| order.measure(tally))));
    let row = |(prefix, tally)| PrefixRow { prefix, load: Load::of(&tally) };
    rows.into_iter().take(options.rows_max).map(row).collect()
}

fn client_rows(connections: &Table, options: TopOptions) -> Vec<ClientRow> {
    let rank = |tally: &Tally| {
        [options.order, Order::Requests, Order::Bytes, Order::Watchers].map(|order| order.of_client(tally))
    };
    // The sum of each client, and its busiest connection.
    let mut clients = BTreeMap::<&[u8], (Tally, &[u8], Tally)>::new();
    for (name, tally) in &connections.0 {
        let client = names::parent_of_connection(name);
        let (sum, busiest, most) = clients.entry(client.unwrap_or(name)).or_default();
        sum.add(tally);
        if client.is_some() && rank(tally) > rank(most) {
            (*busiest, *most) = (name, *tally);
        }
    }
    let mut clients: Vec<_> = clients.into_iter().collect();
    clients.sort_by_key(|(_, (sum, ..))| Reverse(rank(sum)));
    let rows = clients.into_iter().take(options.rows_max).map(|(client, (sum, busiest, most))| {
        let (kind, name, _) = names::parts_of_connection(client);
        let share = rank(&most).into_iter().zip(rank(&sum)).find(|(_, whole)| *whole > 0);
        ClientRow {
            kind,
            name,
            load: Load::of(&sum),
            busiest_address: names::parts_of_connection(busiest).2,
            busiest_share: share.map_or(0.0, |(part, whole)| part as f64 / whole as f64),
        }
    });
    rows.collect()
}
