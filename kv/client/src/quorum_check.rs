//! Refuses a membership change that would stop the cluster, by what the leader knows of the members.

use raft::clock::Clock;
use raft::core::{Change, Configuration};

use crate::client::ClientError;
use crate::command::{CommandBody, SessionId};
use crate::dry_run::Danger;
use crate::internal::change_check;
use crate::wire::NodeReport;

/// A command that changes nothing but the cluster time: no session has this id.
pub const NO_OP: CommandBody = CommandBody::KeepAlive { session: SessionId(0) };

/// Returns why `changes` would stop the cluster now, if they would. `mark` proposes [`NO_OP`].
///
/// # Errors
/// The leader does not answer.
pub async fn danger<T, Status: Future<Output = Result<NodeReport, ClientError>>>(
    configuration: &Configuration,
    changes: &[Change],
    clock: &dyn Clock,
    mark: impl Future<Output = Result<T, ClientError>>,
    leader_status: impl Fn() -> Status,
) -> Result<Option<Danger>, ClientError> {
    let observe = || {
        let status = leader_status();
        async { Ok((status.await?, None)) }
    };
    change_check::danger(configuration, changes, clock, mark, observe).await
}
