//! etcd's API on real nodes. The expected answers are those of etcd 3.5.

mod auth;
mod cluster;
mod fields;
mod gateway;
mod health;
mod identities;
mod kv;
mod large_ranges;
mod large_revisions;
mod lease;
mod limits;
mod lock;
mod maintenance;
mod members;
mod messages;
mod revocation;
mod rules;
mod shutdown;
mod watch;
