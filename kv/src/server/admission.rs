//! Checks who may use the store's own protocol.
//!
//! While authentication is enabled, only members and users with the role `root` may. A member sends a token, and also
//! names the user that it asks for; [`apply`](crate::state_machine) checks what that user may do. A user sends a token, or is
//! the one whose name is in its certificate. Everyone may read reports about nodes.

use std::sync::Arc;

use bytes::Bytes;
use raft::net::Remote;

use crate::command::{AuthError, Caller, CommandBody};
use crate::wire::{RequestBody, ServerReason};

use super::service::{Pending, Service};

/// The other end of a connection.
pub(super) enum Origin {
    /// Another member, through the port for peers.
    Member,
    Client(Remote),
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
        if matches!(body, RequestBody::Status | RequestBody::LeaderStatus | RequestBody::Members) {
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
            _ if !token.is_empty() => match self.tokens.check(&auth, token, node.reader.cluster_time_ms()) {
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
        auth.sign(Caller::Cluster, node.reader.cluster_time_ms())
    }
}
