//! The messages and services of etcd's API, generated from the definitions in `proto`.

#[doc(inline)]
pub use etcd_proto::{authpb, etcdserverpb, grpc, mvccpb, raftkvpb, range_stream, v3electionpb, v3lockpb};
