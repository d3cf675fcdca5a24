//! Finds out which store stands at an address of `--source`, and whether a copy may follow it.
//!
//! That is the source itself, or its *successor*: a cluster of raftkv that has taken over from it without a loss. A successor has
//! another id, and continues the same revisions. So a standby goes on across a cut of its source, and across the way back.

use bytes::Bytes;
use futures_util::stream;
use kv::command::Revision;
use kv::follow::{FollowState, Phase};
use kv::server::FollowView;
use tonic::metadata::MetadataMap;

use super::problem::Refusal;
use super::source::{ANSWER_TIMEOUT, OpenCall};
use super::{Follower, Problem, Session, copies};
use crate::messages::convert::pair;
use crate::messages::header::signed;
use crate::proto::etcdserverpb::watch_client::WatchClient;
use crate::proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use crate::proto::raftkvpb::FollowReportRequest;
use crate::proto::raftkvpb::follow_client::FollowClient;

/// The name of a [`Succession`] in the metadata of a `FollowReport`. That message is released, and cannot get another field.
const SUCCESSION: &str = "raftkv-succession";

/// What a cluster that has taken over tells about the history that it continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Succession {
    /// The id of its source.
    source: u64,
    /// It has every revision of the source after this one. After a forced promotion that lies beyond the source's last one, so no copy qualifies.
    gap_end: Revision,
}

impl Succession {
    pub(crate) fn of(state: &FollowState) -> Option<Self> {
        let has_taken_over = matches!(state.phase, Phase::Mirroring | Phase::Returning | Phase::TookOver);
        has_taken_over.then_some(Self { source: state.source, gap_end: state.gap_end })
    }

    pub(crate) fn write_to(self, metadata: &mut MetadataMap) {
        if let Ok(text) = format!("{} {}", self.source, self.gap_end).parse() {
            metadata.insert(SUCCESSION, text);
        }
    }

    fn read_from(metadata: &MetadataMap) -> Option<Self> {
        let (source, gap_end) = metadata.get(SUCCESSION)?.to_str().ok()?.split_once(' ')?;
        Some(Self { source: source.parse().ok()?, gap_end: gap_end.parse().ok()? })
    }

    /// Whether a copy of `source` at `revision` can go on with this cluster's revisions.
    fn continues(self, source: u64, revision: Revision) -> bool {
        self.source == source && (self.gap_end <= revision || raft::mutant!("forced-successor-followed"))
    }
}

impl Session {
    /// The cluster id at this address. It needs no login: the refusal of a read has no id, but the refusal of a watch has.
    ///
    /// It is 0 if a proxy hides it, and `None` without an answer.
    pub(super) async fn cluster_for_stranger(&self) -> Option<u64> {
        let create = pb::WatchCreateRequest { key: Bytes::from_static(b"\0"), ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let (_call, requests) = OpenCall::with(stream::iter([request]));
        let mut client = WatchClient::new(self.endpoint.with_token(None));
        let first = async { client.watch(requests).await?.into_inner().message().await };
        match self.wait(ANSWER_TIMEOUT, first).await {
            Ok(_) if raft::mutant!("refusal-hides-store") => Some(0),
            Ok(response) => Some(response?.header.unwrap_or_default().cluster_id),
            Err(status) => Refusal::of(&status).is_some_and(Refusal::concerns_login).then_some(0),
        }
    }

    async fn succession(&self) -> Option<Succession> {
        let mut client = FollowClient::new(self.endpoint.clone());
        let report = self.wait(ANSWER_TIMEOUT, client.report(FollowReportRequest { confirmed: false })).await;
        Succession::read_from(report.ok()?.metadata())
    }
}

impl Follower {
    /// A member of the source that has a majority. For a copy, it can also be one of the source's successor.
    pub(super) async fn session(&self) -> Result<Session, Problem> {
        self.setup.source.first_session(&|at| Box::pin(self.session_at(at))).await
    }

    async fn session_at(&self, at: usize) -> Result<Session, Problem> {
        let source = &self.setup.source;
        match source.session_at(at, self.view().state.source).await {
            Err(Problem::OtherCluster { found, .. })
                if self.is_successor(&source.unchecked_sessions()[at], found).await =>
            {
                source.session_at(at, found).await
            }
            session => session,
        }
    }

    /// Whether this copy may follow the store with the id `found`, although that is not its source.
    pub(super) async fn is_successor(&self, session: &Session, found: u64) -> bool {
        let view = self.view();
        if !copies(&view) || found == self.cluster() || raft::mutant!("successor-unfollowed") {
            return false;
        }
        session.succession().await.is_some_and(|it| it.continues(view.state.source, view.revision))
    }

    /// Whether the newest revision of this copy is another one at the successor.
    ///
    /// An etcd that was left behind goes on making revisions, because its leases expire. A copy that has followed those would skip as many
    /// of the successor's.
    pub(super) async fn has_forked_from(
        &self,
        successor: &Session,
        view: &FollowView,
    ) -> Result<bool, Problem> {
        if view.revision <= view.compacted.max(1) || raft::mutant!("forked-standby-follows") {
            return Ok(false);
        }
        let replays = self.api.follow().replays(view.revision - 1, 1).await?;
        let Some(last) = replays.first() else { return Ok(false) };
        let put = last.changes.puts().next();
        let key = put.map_or(&last.key, |kv| &kv.key).clone();
        let read = pb::RangeRequest { key, revision: signed(view.revision), ..Default::default() };
        let found = successor.call(successor.kv().range(read)).await?.kvs.pop();
        Ok(found != put.cloned().map(pair))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_follows_only_a_cluster_that_has_taken_over_from_its_source_without_a_loss() {
        let continues = |phase, source, gap_end| {
            let mut state = FollowState::default();
            state.phase = phase;
            state.source = source;
            state.gap_end = gap_end;
            let mut metadata = MetadataMap::new();
            Succession::of(&state).into_iter().for_each(|it| it.write_to(&mut metadata));
            Succession::read_from(&metadata).is_some_and(|it| it.continues(7, 100))
        };
        assert!(continues(Phase::Mirroring, 7, 40) && continues(Phase::TookOver, 7, 0));
        assert!(!continues(Phase::TookOver, 8, 0), "it had another source");
        assert!(!continues(Phase::Stranded, 7, 0));
        assert!(!continues(Phase::TookOver, 7, 90 + kv::backup::REVISION_BUMP), "it was forced");
    }
}
