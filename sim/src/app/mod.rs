//! The key-value store as an application of the engine ([`kv`]), and the engine's interface to applications.

pub(crate) mod apart;
mod clients;
mod durable_store;
pub mod kv;

pub use sim_engine::app::*;

pub(crate) use self::clients::steps;
