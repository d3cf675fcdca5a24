//! The messages and services of etcd's API, generated from their definitions. Programs use them as `etcd::proto`.
//!
//! They have a crate of their own, so that a change of the store does not compile them again.

#![allow(missing_docs, unreachable_pub, clippy::pedantic, clippy::large_enum_variant, reason = "generated")]

mod codec;
mod unary;

/// Keys, leases, watches, members and maintenance.
pub mod etcdserverpb {
    include!("../generated/etcdserverpb.rs");
}

/// Key-value pairs and events.
pub mod mvccpb {
    include!("../generated/mvccpb.rs");
}

/// Users and roles.
pub mod authpb {
    include!("../generated/authpb.rs");
}

/// Locks.
pub mod v3lockpb {
    include!("../generated/v3lockpb.rs");
}

/// Elections.
pub mod v3electionpb {
    include!("../generated/v3electionpb.rs");
}

/// raftkv's own services.
pub mod raftkvpb {
    include!("../generated/raftkvpb.rs");
}

/// The health check that all gRPC services share.
pub mod grpc {
    pub mod health {
        pub mod v1 {
            include!("../generated/grpc.health.v1.rs");
        }
    }
}

/// The definitions themselves, for translating messages to JSON.
#[doc(hidden)]
pub const DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");

/// Calls `KV.RangeStream` of etcd 3.7, which the generated client lacks.
///
/// # Errors
/// As for the client's methods.
pub async fn range_stream<T>(
    channel: T,
    request: impl tonic::IntoRequest<etcdserverpb::RangeRequest>,
) -> Result<tonic::Response<tonic::Streaming<etcdserverpb::RangeStreamResponse>>, tonic::Status>
where
    T: tonic::client::GrpcService<tonic::body::Body>,
    T::ResponseBody: http_body::Body<Error: Into<tonic::codegen::StdError>> + Send + 'static,
{
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.map_err(|error| tonic::Status::from_error(error.into()))?;
    let path = http::uri::PathAndQuery::from_static("/etcdserverpb.KV/RangeStream");
    client.server_streaming(request.into_request(), path, crate::codec::MessageCodec::default()).await
}
