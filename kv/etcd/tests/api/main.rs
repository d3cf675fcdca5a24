//! etcd's API on real nodes. The expected answers are those of etcd 3.5.

mod auth;
mod cluster;
mod gateway;
mod health;
mod identities;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod members;
mod shutdown;
mod watch;
