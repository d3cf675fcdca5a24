//! Announces this member's name and its address for clients, if they have changed since its last start.

use std::time::Duration;

use raft::core::{Change, Member, NodeId};

use crate::client::ClientError;
use crate::wire::{Contact, RequestBody};

use crate::server::service::Api;

/// The time between two attempts.
const PAUSE: Duration = Duration::from_secs(1);

/// Tries until the configuration has `own` for this member, or the server stops.
pub(crate) async fn run(api: Api, id: NodeId, own: Contact) {
    let announced = async {
        while !matches!(try_to_announce(&api, id, &own).await, Ok(true)) {
            api.sleep(PAUSE).await;
        }
    };
    tokio::select! {
        biased;
        () = api.stopping() => {}
        () = announced => {}
    }
}

/// Returns whether there is nothing left to do.
async fn try_to_announce(api: &Api, id: NodeId, own: &Contact) -> Result<bool, ClientError> {
    let membership = api.membership().await?;
    let Some(member) = membership.configuration.nodes.get(&id) else { return Ok(false) };
    if Contact::of(member) == *own {
        return Ok(true);
    }
    if member.incarnation == 0 {
        // The leader adds everything at once when it reaches this member.
        return Ok(false);
    }
    let member = Member { context: own.to_context(), ..member.clone() };
    let (changes, expected) = (vec![Change::Update { id, member }], Some(membership.index));
    api.service.ask_about_members(RequestBody::ChangeMembers { changes, expected }).await?;
    tracing::info!(client = own.client, name = own.name, "announced this member's new address or name");
    Ok(true)
}
