//! The workload of the key-value store. [`draw`] creates the operations of a plan, and `client` runs them. `record`
//! stores the requests and answers, and `ledger` reads the changes from the nodes' stores.

pub mod draw;
pub mod record;

#[cfg(madsim)]
pub mod changing_leaders;
#[cfg(madsim)]
pub mod client;
#[cfg(madsim)]
pub mod etcd_api;
#[cfg(madsim)]
pub mod group;
#[cfg(madsim)]
pub mod grpc;
#[cfg(madsim)]
mod lease;
#[cfg(madsim)]
pub mod ledger;
#[cfg(madsim)]
pub mod model;
#[cfg(madsim)]
pub mod profile;
#[cfg(madsim)]
mod queries;
#[cfg(madsim)]
mod repeat;
#[cfg(madsim)]
pub mod versions;
#[cfg(madsim)]
pub mod view;
#[cfg(madsim)]
pub mod watcher;

pub fn key_name(key: u16) -> String {
    format!("k{key}")
}

/// The names of the two keys that operation `number` attaches to its lease.
pub fn leased_names(number: u32) -> [String; 2] {
    ["a", "b"].map(|end| format!("leased{number}{end}"))
}

/// The value of a key that belongs to no lease any more.
pub const FREE: &str = "free";

/// The name of the key that operation `number` attaches to its lease, and may then write again without a lease. Few
/// keys, because they stay until the end.
pub fn freed_name(number: u32) -> String {
    format!("freed{}", number % 3)
}

/// The value that operation `number` writes, at least `bytes` long.
pub fn value_of(number: u32, bytes: u32) -> String {
    let tail = format!("v{number}");
    let fill = (bytes as usize).saturating_sub(tail.len());
    ".".repeat(fill) + &tail
}

/// The string that operation `number` appends to a value.
pub fn suffix_of(number: u32) -> String {
    format!("+{number}")
}

/// The number of the operation that wrote a value or last appended to it.
pub fn writer_of(value: &str) -> Option<u32> {
    value.rsplit(['v', '+']).next()?.parse().ok()
}
