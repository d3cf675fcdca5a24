//! The earlier state that `raftkv undo` puts back: from the cluster's history, or from a backup.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etcd::proto::raftkvpb::history_client::HistoryClient;
use etcd::proto::raftkvpb::{RevisionAtRequest, RevisionAtResponse};
use kv::backup::{self, Contents};
use kv::client::{Client, ClientError, ClientReason};
use kv::command::{KeyRange, Refusal};
use kv::undo;
use raft::identity::ClusterId;
use raft::snapshot::{NO_CLUSTER, open_backup};
use tonic::Code;

use super::repetition::Returns;
use super::state::{self, State};
use crate::cli::{GlobalArgs, Moment};
use crate::commands::answers::ask_all;
use crate::commands::login::{channel, with_token};
use crate::commands::snapshot::BackupFile;
use crate::commands::upgrade::releases;
use crate::failure::Failure;
use crate::output::time;

/// The state to put back.
pub(super) struct Target {
    pub(super) state: State,
    /// When the leader saw that revision, if it was found by its time.
    pub(super) unix_ms: Option<u64>,
}

fn too_early(asked_ms: u64, oldest_ms: Option<u64>, advice: &str) -> Failure {
    let oldest =
        oldest_ms.map(|oldest| format!("; the history begins at {}", time(oldest))).unwrap_or_default();
    Failure::NotDone(format!("no revision is known for {}{oldest}; {advice}", time(asked_ms)))
}

pub(super) async fn in_history(
    client: &Client,
    global: &GlobalArgs,
    prefix: &Bytes,
    moment: Moment,
    returns: Option<&mut Returns>,
) -> Result<Target, Failure> {
    const ADVICE: &str = "give a backup with --from";
    let (revision, unix_ms) = match moment {
        Moment::Revision(revision) => (revision, None),
        Moment::UnixMs(asked) | Moment::Ago { unix_ms: asked } => match revision_at(global, asked).await? {
            RevisionAtResponse { revision: 0, unix_ms } => {
                return Err(too_early(asked, (unix_ms > 0).then_some(unix_ms), ADVICE));
            }
            RevisionAtResponse { revision, unix_ms } => (revision, Some(unix_ms)),
        },
    };
    let state = match state::read(client, prefix, Some(revision)).await {
        Err(ClientError::NotDone(ClientReason::Refused(refusal @ Refusal::RevisionCompacted { .. }))) => {
            return Err(Failure::NotDone(format!("{refusal}; {ADVICE}")));
        }
        state => state?,
    };
    if let Some(returns) = returns {
        let revisions = revision_at(global, returns.since_unix_ms).await?.revision + 1..=revision;
        let range = KeyRange::Prefix(prefix.clone());
        match undo::visit_replaced(client, range, revisions, |pair| returns.note(pair)).await {
            // A damaged value must not keep the others from being put back.
            Err(error) if error.reason().damaged_value().is_some() => {}
            visited => visited?,
        }
    }
    Ok(Target { state, unix_ms })
}

async fn revision_at(global: &GlobalArgs, unix_ms: u64) -> Result<RevisionAtResponse, Failure> {
    let mut last = String::new();
    for endpoint in &global.endpoints {
        let mut history = HistoryClient::new(channel(global, endpoint, global.timeout)?);
        match history.revision_at(with_token(global, RevisionAtRequest { unix_ms })).await {
            Ok(answer) => return Ok(answer.into_inner()),
            Err(status) if status.code() == Code::FailedPrecondition => {
                return Err(Failure::NotDone(status.message().to_owned()));
            }
            Err(status) if status.code() == Code::Unimplemented => {
                last = format!("{endpoint}: its release does not know times; give a revision");
            }
            Err(status) => last = format!("{endpoint}: {}", status.message()),
        }
    }
    Err(Failure::NotDone(format!("cannot find the revision of {}: {last}", time(unix_ms))))
}

pub(super) fn in_backup(
    file: &BackupFile,
    prefix: &Bytes,
    moment: Option<Moment>,
    returns: Option<&mut Returns>,
) -> Result<Target, Failure> {
    let select = |contents: Contents<'_>| select(contents, prefix, moment, returns);
    let selected = match file.is_database() {
        true => etcd::database::visit(&file.disk, &file.path, select).map(|target| (target, Vec::new())),
        false => backup::visit_despite_loss(&file.disk, &file.path, select),
    };
    let (target, lost) = selected.map_err(|error| Failure::NotDone(error.to_string()))?;
    let Target { mut state, unix_ms } = target?;
    // A lost value has come as a deletion.
    let lost: BTreeSet<_> = lost.into_iter().map(|version| (version.key, version.revision)).collect();
    for pair in std::mem::take(&mut state.pairs) {
        if lost.contains(&(pair.key.clone(), pair.mod_revision)) {
            state.damaged.insert(pair.key.clone());
            state.pairs.push(state::stand_in(pair));
        } else if pair.version > 0 {
            state.pairs.push(pair);
        }
    }
    Ok(Target { state, unix_ms })
}

/// The cluster that has saved a backup, compared with the one at the endpoints.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Own,

    Other(ClusterId),
}

/// `None` if that is not known. A backup in etcd's format names no cluster.
pub(super) async fn source(file: &BackupFile, client: &Client, global: &GlobalArgs) -> Option<Source> {
    let theirs = open_backup(&file.disk, &file.path).ok()?.0.cluster;
    let releases = releases(&ask_all(client, &global.endpoints).await, global).await.ok()?;
    let ours = releases.values().map(|release| release.cluster_id).find(|id| *id != 0)?;
    if theirs == NO_CLUSTER {
        None
    } else if etcd::cluster_id(theirs) == ours {
        Some(Source::Own)
    } else {
        Some(Source::Other(ClusterId(theirs)))
    }
}

/// The last version of each key, which may be a deletion.
fn select(
    contents: Contents<'_>,
    prefix: &Bytes,
    moment: Option<Moment>,
    mut returns: Option<&mut Returns>,
) -> Result<Target, Failure> {
    let Contents { state, timeline, versions, .. } = contents;
    let (revision, unix_ms) = match moment {
        None => (state.revision, None),
        Some(Moment::Revision(revision)) => (revision, None),
        Some(Moment::UnixMs(asked) | Moment::Ago { unix_ms: asked }) => {
            let oldest = timeline.first().map(|mark| mark.unix_ms);
            let advice = if oldest.is_some() { "use an older backup" } else { "this backup has no times" };
            let mark = timeline.at(asked).ok_or_else(|| too_early(asked, oldest, advice))?;
            (mark.revision, Some(mark.unix_ms))
        }
    };
    let (oldest, newest) = (state.compacted.max(1), state.revision);
    if !(oldest..=newest).contains(&revision) {
        return Err(Failure::NotDone(format!(
            "the backup has revisions {oldest} to {newest}, not {revision}"
        )));
    }
    let since = returns.as_ref().and_then(|it| timeline.at(it.since_unix_ms)).map_or(0, |mark| mark.revision);
    let mut pairs = BTreeMap::new();
    // Reads to the end, where the checksum is.
    for version in versions {
        let pair = version.map_err(|error| Failure::NotDone(error.to_string()))?.kv;
        if pair.mod_revision <= revision && pair.key.starts_with(prefix) {
            let is_recent = pair.mod_revision > since;
            let replaced = pairs.insert(pair.key.clone(), pair).filter(|it| is_recent && it.version > 0);
            if let (Some(returns), Some(replaced)) = (&mut returns, replaced) {
                returns.note(&replaced);
            }
        }
    }
    Ok(Target {
        state: State { pairs: pairs.into_values().collect(), revision, damaged: [].into() },
        unix_ms,
    })
}
