//! Translates between the store's types and etcd's messages, errors and ids.

pub(crate) mod convert;
pub(crate) mod error;
pub(crate) mod header;
