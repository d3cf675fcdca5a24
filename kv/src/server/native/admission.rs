//! Checks who may use the store's own protocol.
//!
//! While authentication is enabled, only members and users with the role `root` may. A member sends a token, and also
//! names the user that it asks for; [`apply`](crate::state_machine) checks what that user may do. A user sends a token, or is
//! the one whose name is in its certificate. Everyone may read reports about nodes.

use crate::auth::Rule;
use crate::command::{AuthError, Caller, CommandBody};
use crate::server::service::{Proof, Service};
use crate::wire::{RequestBody, ServerReason};

use super::Origin;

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
    ) -> Result<Option<Caller>, ServerReason> {
        let rule = Rule::of(method(body)).ok_or(ServerReason::Auth(AuthError::PermissionDenied))?;
        if rule == Rule::Anyone || matches!(origin, Origin::InProcess) {
            return Ok(None);
        }
        // Without a node, `ready` says why there is none.
        let node = self.local.node().map_or_else(|| self.local.ready(), Ok)?;
        let auth = node.reader.auth_for_callers().map_err(|_| node.behind())?;
        let proof = match origin {
            Origin::Client(from) if token.is_empty() => from.name().map_or(Proof::None, Proof::Certificate),
            Origin::Client(_) => Proof::Token(token),
            _ if token.is_empty() => Proof::None,
            _ => Proof::MemberToken(token),
        };
        let sender = node.identify(&self.tokens, &auth, Rule::Keys, proof).map_err(ServerReason::Auth)?;
        auth.rights(&sender).and_then(|rights| rights.root()).map_err(ServerReason::Auth)?;
        let changes_members = matches!(
            body,
            RequestBody::ChangeMembers { .. }
                | RequestBody::AddMember { .. }
                | RequestBody::ExpectMember { .. }
        );
        if changes_members && matches!(origin, Origin::Client(_)) {
            self.expect_users_of_source()?;
        }
        if sender == Caller::Cluster {
            return Ok(None);
        }
        if let (RequestBody::TransferLeader { .. }, Origin::Client(from)) = (&*body, origin) {
            self.note_transfer_request(&sender, &format!("at {from}"));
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

    /// Refuses the answer to a read if `sender` has lost its rights when the read has ended. A watch can wait for long, and a
    /// member that has just started learns only while the read waits that authentication is enabled.
    pub(super) fn admit_again(&self, sender: &Caller) -> Result<(), AuthError> {
        self.local.node().ok_or(AuthError::Behind)?.reader.auth_for_callers()?.rights(sender)?.root()
    }
}
