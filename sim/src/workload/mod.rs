//! The clients of the key-value store. `client` runs the operations of a plan, and `record` stores them for the linearizability
//! check. `watcher`, `etcd_api` and `interference` send further requests. `model` judges the answers.

pub use sim_engine::plan::operations as draw;

use crate::random::Random;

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
///
/// Most values are filled with random letters, which keep three quarters of their size in a log. The others compress to almost nothing.
pub fn value_of(number: u32, bytes: u32) -> String {
    const LETTERS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuwxyz0123456789_-/";
    let (tail, mut random) = (format!("v{number}"), Random::new(number.into()));
    let letters = if number.is_multiple_of(4) { b"." } else { LETTERS };
    let fill = (tail.len()..bytes as usize).map(|_| char::from(*random.pick(letters)));
    fill.chain(tail.chars()).collect()
}

/// The string that operation `number` appends to a value.
pub fn suffix_of(number: u32) -> String {
    format!("+{number}")
}

/// The number of the operation that wrote a value or last appended to it.
pub fn writer_of(value: &str) -> Option<u32> {
    value.rsplit(['v', '+']).next()?.parse().ok()
}
