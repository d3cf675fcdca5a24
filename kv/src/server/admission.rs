//! Checks who may use the store's own protocol.
//!
//! While authentication is enabled, only members and users with the role `root` may. A member sends a token, and also
//! names the user that it asks for; [`apply`](crate::state_machine) checks what that user may do. A user sends a token, or is
//! the one whose name is in its certificate. Everyone may read reports about nodes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use raft::clock;

use crate::auth::{Audience, Auth, Rule};
use crate::command::{AuthError, Caller, Command, CommandBody, SessionId};
use crate::wire::{RequestBody, ServerReason};

use super::service::{Attached, Origin, Pending, Service};
use super::tokens::{Tokens, precision_ms};

/// The name of a request in the table of [rules](Rule).
const fn method(body: &RequestBody) -> &'static str {
    match body {
        RequestBody::Propose(_) => "raftkv/Propose",
        RequestBody::Range { .. } => "raftkv/Range",
        RequestBody::Lease(_) => "raftkv/Lease",
        RequestBody::Watch { .. } => "raftkv/Watch",
        RequestBody::Status => "raftkv/Status",
        RequestBody::LeaderStatus => "raftkv/LeaderStatus",
        RequestBody::Members => "raftkv/Members",
        RequestBody::Membership => "raftkv/Membership",
        RequestBody::ChangeMembers { .. } => "raftkv/ChangeMembers",
        RequestBody::AddMember { .. } => "raftkv/AddMember",
        RequestBody::ExpectMember { .. } => "raftkv/ExpectMember",
        RequestBody::TransferLeader { .. } => "raftkv/TransferLeader",
        RequestBody::BackupBegin => "raftkv/BackupBegin",
        RequestBody::BackupRead { .. } => "raftkv/BackupRead",
        RequestBody::BackupEnd { .. } => "raftkv/BackupEnd",
    }
}

impl Service {
    /// Refuses a request that its sender may not send. Sets the caller of a command. For a read of a client, returns the sender:
    /// it must be [admitted again](Self::admit_again).
    pub(super) fn admit(
        &self,
        origin: &Origin,
        token: &[u8],
        body: &mut RequestBody,
    ) -> Result<Option<Caller>, AuthError> {
        if Rule::of(method(body)).ok_or(AuthError::PermissionDenied)? == Rule::Anyone {
            return Ok(None);
        }
        let sender = self.sender(origin, token)?;
        if sender == Caller::Cluster {
            return Ok(None);
        }
        Ok(match body {
            RequestBody::Propose(CommandBody::Operate { caller, .. }) => {
                *caller = sender;
                None
            }
            RequestBody::Range { .. }
            | RequestBody::Watch { .. }
            | RequestBody::Lease(_)
            | RequestBody::Membership
            | RequestBody::BackupBegin
            | RequestBody::BackupRead { .. } => Some(sender),
            _ => None,
        })
    }

    /// Finds the sender of a request, and refuses it unless it may do everything.
    fn sender(&self, origin: &Origin, token: &[u8]) -> Result<Caller, AuthError> {
        let Some(node) = self.node() else { return Ok(Caller::Anonymous) };
        let auth = node.reader.auth();
        let sender = match origin {
            _ if !token.is_empty() => match node.identify(&self.tokens, &auth, token) {
                Err(AuthError::NotEnabled) => Caller::Anonymous,
                // The token of a member does not expire, so it must be of no use where clients connect.
                Ok(Caller::Cluster) if matches!(origin, Origin::Client(_)) => Caller::Unknown,
                checked => checked?,
            },
            Origin::Client(from) if auth.is_enabled() => match from.name() {
                Some(name) => auth.caller(name).ok_or(AuthError::PermissionDenied)?,
                None => Caller::Anonymous,
            },
            _ => Caller::Anonymous,
        };
        auth.rights(&sender)?.root()?;
        Ok(sender)
    }

    /// Refuses the answer to a read if `sender` has lost its rights when the read has ended. A watch can wait for long, and a
    /// member that has just started learns only while the read waits that authentication is enabled.
    pub(super) fn admit_again(self: &Arc<Self>, pending: Pending, sender: Caller) -> Pending {
        let service = Arc::clone(self);
        let check = move || -> Result<(), ServerReason> {
            let Some(node) = service.node() else { return Ok(()) };
            let auth = node.reader.auth();
            auth.rights(&sender).and_then(|rights| rights.root()).map_err(ServerReason::Auth)
        };
        match pending {
            Pending::Proposal { .. } => pending,
            Pending::Other { id, outcome } => {
                let outcome = Box::pin(async move {
                    let outcome = outcome.await;
                    check()?;
                    outcome
                });
                Pending::Other { id, outcome }
            }
            Pending::Page { id, page } => {
                let page = Box::pin(async move {
                    let (outcome, place) = page.await;
                    (check().map_err(Into::into).and(outcome), place)
                });
                Pending::Page { id, page }
            }
        }
    }

    /// A token for requests to other members. Empty if they need none.
    pub(super) fn own_token(&self) -> Bytes {
        let Some(node) = self.node() else { return Bytes::new() };
        let auth = node.reader.auth();
        if !auth.is_enabled() {
            return Bytes::new();
        }
        node.sign(&auth, Caller::Cluster)
    }
}

impl Attached {
    fn audience(&self) -> Audience {
        Audience { cluster: self.raft.cluster().unwrap_or_default(), version: self.reader.cluster_version() }
    }

    /// Signs a token now. Authentication must be enabled.
    pub(super) fn sign(&self, auth: &Auth, caller: Caller) -> Bytes {
        auth.sign(caller, self.reader.cluster_time_ms(), self.audience())
    }

    /// Returns the caller that a token stands for, if it is valid now.
    pub(super) fn identify(&self, tokens: &Tokens, auth: &Auth, token: &[u8]) -> Result<Caller, AuthError> {
        tokens.check(auth, token, self.reader.cluster_time_ms(), self.audience())
    }
}

/// Keeps cluster time close to the real time while this node leads and authentication is enabled, so that
/// tokens age.
pub(super) async fn advance_time(service: Weak<Service>) {
    while let Some(strong) = service.upgrade() {
        let pause_ms = precision_ms(strong.tokens.settings().token_ttl()) / 4;
        // A follower's stamp is 0.
        let cluster_time_ms = strong.stamp();
        if let Ok(node) = strong.ready()
            && node.reader.auth().is_enabled()
            && cluster_time_ms >= node.reader.cluster_time_ms().saturating_add(pause_ms)
        {
            // No session has this id, so the command changes nothing but the time. If it is lost, the next one does that.
            let body = CommandBody::KeepAlive { session: SessionId(0) };
            let growth = body.growth();
            drop(node.raft.propose_start(Command { cluster_time_ms, body }.encode(), growth));
        }
        let clock = Arc::clone(&strong.clock);
        drop(strong);
        clock::sleep(&*clock, Duration::from_millis(pause_ms.min(60_000))).await;
    }
}
