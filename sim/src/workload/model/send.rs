//! Sends a request to a member, and takes the header off its response.

use base64::Engine;
use etcd::proto::etcdserverpb::auth_client::AuthClient;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use etcd::proto::etcdserverpb::watch_client::WatchClient;
use etcd::proto::{authpb, etcdserverpb as pb};
use futures_util::stream;
use kv::client::{Client, ClientError, ClientReason, Consistency, Writer};
use kv::command::{AuthError, KeyRange, Range, Refusal};
use kv::wire::ServerReason;
use tonic::codegen::Service;
use tonic::{Code, Status};

use super::commands;
use super::message::{Answer, Error, LEASES, Password, Request, Response, UsersChange, UsersQuery};
use crate::workload::grpc::Channel;

/// Makes a call. `$response` gets the message without its header.
macro_rules! call {
    ($call:expr) => {
        call!($call, |_message| Response::Empty)
    };
    ($call:expr, |$message:ident| $response:expr) => {{
        let mut $message = $call.await?.into_inner();
        let revision = $message.header.take().unwrap_or_default().revision;
        Ok(($response, Some(revision)))
    }};
}

/// Sends a request of etcd's API. A watch runs until `watched` completes.
pub(super) async fn etcd(channel: Channel, request: Request, watched: impl Future<Output = ()>) -> Answer {
    let kv = || KvClient::new(channel.clone());
    match request {
        Request::Range(range) => call!(kv().range(range), |message| Response::Range(message)),
        Request::Put(put) => call!(kv().put(put), |message| Response::Put(message)),
        Request::Delete(delete) => call!(kv().delete_range(delete), |message| Response::Delete(message)),
        Request::Txn(txn) => call!(kv().txn(txn), |message| Response::Txn(message)),
        Request::Compact { revision } => {
            call!(kv().compact(pb::CompactionRequest { revision, physical: false }))
        }
        Request::Alarm { member, is_on } => {
            use pb::alarm_request::AlarmAction::{Activate, Deactivate};
            let action = if is_on { Activate } else { Deactivate }.into();
            let request =
                pb::AlarmRequest { action, member_id: member, alarm: pb::AlarmType::Nospace.into() };
            call!(MaintenanceClient::new(channel).alarm(request), |message| {
                Response::Alarms(message.alarms.iter().map(|alarm| alarm.member_id).collect())
            })
        }
        Request::Login { name, password } => {
            let request = pb::AuthenticateRequest { name, password: password.to_owned() };
            call!(AuthClient::new(channel).authenticate(request), |message| Response::Token(message.token))
        }
        Request::Watch(create) => Box::pin(watch(channel, create, watched)).await,
        Request::Change(request) => Box::pin(change(AuthClient::new(channel), request)).await,
        Request::Query(request) => Box::pin(query(AuthClient::new(channel), request)).await,
        Request::Admin { method, .. } => admin(channel, method).await,
        request => Box::pin(about_leases(LeaseClient::new(channel), request)).await,
    }
}

async fn about_leases(mut client: LeaseClient<Channel>, request: Request) -> Answer {
    match request {
        Request::Grant { lease: id, ttl } => {
            call!(client.lease_grant(pb::LeaseGrantRequest { id, ttl }), |it| {
                Response::Lease { lease: it.id, ttl: it.ttl, keys: vec![] }
            })
        }
        Request::Revoke { lease: id } => call!(client.lease_revoke(pb::LeaseRevokeRequest { id })),
        Request::KeepAlive { lease: id } => {
            let renewals = client.lease_keep_alive(stream::iter([pb::LeaseKeepAliveRequest { id }])).await?;
            let it = renewals.into_inner().message().await?.ok_or(Error::UNKNOWN)?;
            let revision = it.header.unwrap_or_default().revision;
            Ok((Response::Lease { lease: it.id, ttl: it.ttl, keys: vec![] }, Some(revision)))
        }
        Request::TimeToLive { lease: id, keys } => {
            call!(client.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys }), |it| {
                let left = if it.granted_ttl == 0 { -1..=-1 } else { 0..=it.granted_ttl };
                if !left.contains(&it.ttl) {
                    return Err(Error::with_text(
                        Code::Ok,
                        format!("{} of {} s are left", it.ttl, it.granted_ttl),
                    ));
                }
                Response::Lease { lease: it.id, ttl: it.granted_ttl, keys: it.keys }
            })
        }
        Request::Leases => call!(client.lease_leases(pb::LeaseLeasesRequest {}), |it| {
            Response::Leases(
                LEASES.into_iter().filter(|id| it.leases.iter().any(|it| it.id == *id)).collect(),
            )
        }),
        other => unreachable!("{other:?} is not about leases"),
    }
}

/// The fields `password` and `hashed_password`.
fn password_fields(Password { text, is_hashed }: Password) -> (String, String) {
    match is_hashed {
        true => (String::new(), base64::prelude::BASE64_STANDARD.encode(commands::hash_of(text))),
        false => (text.to_owned(), String::new()),
    }
}

async fn change(mut client: AuthClient<Channel>, change: UsersChange) -> Answer {
    match change {
        UsersChange::Enable => call!(client.auth_enable(pb::AuthEnableRequest {})),
        UsersChange::Disable => call!(client.auth_disable(pb::AuthDisableRequest {})),
        UsersChange::AddUser { name, password } => {
            let options = Some(authpb::UserAddOptions { no_password: password.is_none() });
            let (password, hashed_password) = password.map(password_fields).unwrap_or_default();
            call!(client.user_add(pb::AuthUserAddRequest { name, password, options, hashed_password }))
        }
        UsersChange::DeleteUser { name } => call!(client.user_delete(pb::AuthUserDeleteRequest { name })),
        UsersChange::ChangePassword { name, password } => {
            let (password, hashed_password) = password_fields(password);
            call!(client.user_change_password(pb::AuthUserChangePasswordRequest {
                name,
                password,
                hashed_password
            }))
        }
        UsersChange::GrantRole { user, role } => {
            call!(client.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }))
        }
        UsersChange::RevokeRole { user: name, role } => {
            call!(client.user_revoke_role(pb::AuthUserRevokeRoleRequest { name, role }))
        }
        UsersChange::AddRole { name } => call!(client.role_add(pb::AuthRoleAddRequest { name })),
        UsersChange::DeleteRole { name: role } => {
            call!(client.role_delete(pb::AuthRoleDeleteRequest { role }))
        }
        UsersChange::GrantPermission { role: name, permission } => {
            call!(
                client.role_grant_permission(pb::AuthRoleGrantPermissionRequest {
                    name,
                    perm: Some(permission)
                })
            )
        }
        UsersChange::RevokePermission { role, key, range_end } => {
            call!(client.role_revoke_permission(pb::AuthRoleRevokePermissionRequest { role, key, range_end }))
        }
    }
}

async fn query(mut client: AuthClient<Channel>, query: UsersQuery) -> Answer {
    match query {
        UsersQuery::Status => call!(client.auth_status(pb::AuthStatusRequest {}), |it| {
            Response::Status { is_enabled: it.enabled, revision: it.auth_revision }
        }),
        UsersQuery::Users => {
            call!(client.user_list(pb::AuthUserListRequest {}), |it| Response::Names(it.users))
        }
        UsersQuery::Roles => {
            call!(client.role_list(pb::AuthRoleListRequest {}), |it| Response::Names(it.roles))
        }
        UsersQuery::User { name } => {
            call!(client.user_get(pb::AuthUserGetRequest { name }), |it| Response::Names(it.roles))
        }
        UsersQuery::Role { name: role } => {
            call!(client.role_get(pb::AuthRoleGetRequest { role }), |it| Response::Permissions(it.perm))
        }
    }
}

/// Sends an empty message. If the method refuses that, it has admitted the caller all the same.
async fn admin(mut channel: Channel, method: &'static str) -> Answer {
    let body = tonic::body::Body::new(http_body_util::Full::new(bytes::Bytes::from_static(&[0; 5])));
    let Ok(request) = http::Request::post(method).body(body) else { panic!("{method} is not a path") };
    let status = Status::from_header_map(channel.call(request).await?.headers());
    match status.filter(|status| status.code() != Code::Ok).map(Error::from) {
        Some(error) if error.is_denial() || matches!(error.code, Code::Unavailable | Code::Unimplemented) => {
            Err(error)
        }
        _ => Ok((Response::Empty, None)),
    }
}

async fn watch(
    channel: Channel,
    create: pb::WatchCreateRequest,
    watched: impl Future<Output = ()>,
) -> Answer {
    let request =
        pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let mut responses = WatchClient::new(channel).watch(stream::iter([request])).await?.into_inner();
    let denial = |response: &pb::WatchResponse| {
        let denials = [Error::NO_USER, Error::INVALID_TOKEN, Error::DENIED];
        denials.into_iter().find(|error| response.cancel_reason.ends_with(&*error.text))
    };
    let created = responses.message().await?.ok_or(Error::NOT_DONE)?;
    if created.canceled {
        return Err(denial(&created).unwrap_or(Error::NOT_DONE));
    }
    let (mut events, mut end) = (Vec::new(), None);
    let receive = async {
        while let Ok(Some(response)) = responses.message().await {
            if response.canceled {
                end = denial(&response);
                return;
            }
            events.extend(response.events);
        }
    };
    tokio::select! {
        biased;
        () = receive => {}
        () = watched => {}
    }
    Ok((Response::Events(events, end), Some(created.header.unwrap_or_default().revision)))
}

/// Sends a plain put, or a plain read of one key, in raftkv's own protocol.
pub(super) async fn native(client: Client, request: Request) -> Answer {
    let answer = match request {
        Request::Put(put) => {
            client.put(put.key, put.value).await.map(|revision| (Response::Put(Default::default()), revision))
        }
        Request::Range(range) => {
            let consistency =
                if range.serializable { Consistency::Serializable } else { Consistency::Linearizable };
            let found = client.range(Range::of(KeyRange::Key(range.key)), consistency).await;
            found.map(|found| {
                let (kvs, count) = (found.kvs.iter().map(commands::pair).collect(), found.count as i64);
                (
                    Response::Range(pb::RangeResponse { header: None, kvs, more: found.more, count }),
                    found.revision,
                )
            })
        }
        other => unreachable!("{other:?} is not sent in raftkv's own protocol"),
    };
    answer.map(|(response, revision)| (response, Some(revision as i64))).map_err(|error| match error {
        ClientError::NotDone(
            ClientReason::Refused(Refusal::Auth(error))
            | ClientReason::Server { reason: ServerReason::Auth(error), .. },
        ) => match error {
            AuthError::UserEmpty => Error::NO_USER,
            AuthError::InvalidToken => Error::INVALID_TOKEN,
            AuthError::PermissionDenied => Error::DENIED,
            AuthError::Behind => Error::NOT_DONE,
            other => Error::with_text(Code::Unknown, other.to_string()),
        },
        ClientError::NotDone(reason) => Error::NOT_DONE.worded(&reason),
        ClientError::Unknown(reason) => Error::UNKNOWN.worded(&reason),
    })
}
