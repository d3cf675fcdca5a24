//! The clients of the key-value store. `client` runs the operations of a plan, and `record` stores them for the linearizability
//! check. `watcher`, `etcd_api` and `interference` send further requests. `model` judges the answers.

pub use sim_engine::plan::operations as draw;

pub mod record;

#[cfg(madsim)]
pub mod changing_leaders;
#[cfg(madsim)]
pub mod client;
#[cfg(madsim)]
pub mod etcd_api;

#[cfg(madsim)]
pub mod grpc;
#[cfg(madsim)]
pub mod interference;
#[cfg(madsim)]
mod lease;

#[cfg(madsim)]
pub mod model;
#[cfg(madsim)]
pub mod profile;

#[cfg(madsim)]
mod repeat;

#[cfg(madsim)]
pub mod view;
#[cfg(madsim)]
pub mod watcher;

pub fn key_name(key: u16) -> String {
    format!("k{key}")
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
