//! The Cluster service: the members.

use kv::client::Consistency;
use kv::follow::Phase;
use kv::server::{Api, MemberChangeError};
use kv::wire::{Member, MemberRole};
use raft::address;
use raft::core::{Change, NodeId, Reason};
use tonic::{Request, Response, Status};

use crate::Options;
use crate::messages::convert;
use crate::messages::error::{Error, status};
use crate::messages::header::{self, member_id};
use crate::proto::etcdserverpb::{self as pb, cluster_server};

/// Lists and changes the members.
#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) api: Api,
    pub(crate) options: Options,
}

impl Cluster {
    async fn members(&self, consistency: Consistency) -> Result<Vec<Member>, Status> {
        self.api.cluster().members(consistency).await.map_err(|error| status(&error))
    }

    /// Finds a member by its id in etcd's API.
    async fn find(&self, id: u64) -> Result<Member, Status> {
        let cluster = self.api.monitor().member_state().cluster;
        let members = self.members(Consistency::Linearizable).await?;
        let found = members.into_iter().find(|member| member_id(cluster, member.id.0) == id);
        found.ok_or_else(|| Error::MEMBER_NOT_FOUND.into())
    }

    /// Makes a change, and returns the members after it.
    async fn change(&self, change: Change) -> Result<Vec<pb::Member>, Status> {
        let state = self.api.monitor().member_state();
        let own = NodeId(state.member);
        match self.api.cluster().change_members(vec![change]).await {
            // A member that has removed itself gets no linearizable read any more.
            Ok(after) if !after.configuration.contains(own) => {
                let members = self.members(Consistency::Serializable).await?.into_iter();
                let others = members.filter(|member| member.id != own);
                return Ok(others.map(|member| self.describe(state.cluster, member)).collect());
            }
            Ok(_) => {}
            Err(MemberChangeError::Failed(error))
                if error.reason().raft() == Some(&Reason::NothingToChange) => {}
            Err(MemberChangeError::Failed(error)) => return Err(status(&error)),
            Err(refusal) => {
                tracing::warn!("refused to change the members: {refusal}");
                return Err(Error::UNHEALTHY.into());
            }
        }
        self.listed(Consistency::Linearizable).await
    }

    async fn listed(&self, consistency: Consistency) -> Result<Vec<pb::Member>, Status> {
        let cluster = self.api.monitor().member_state().cluster;
        let members = self.members(consistency).await?;
        let mut listed: Vec<_> = members.into_iter().map(|member| self.describe(cluster, member)).collect();
        // After the end of the way back, only the fronts themselves know their URLs.
        let follow = self.api.follow();
        if follow.has_agent() && follow.view().is_some_and(|view| view.state.phase == Phase::TookOver) {
            for front in crate::follow::front_reports(&self.api).await {
                let member = listed.iter_mut().find(|member| member.id == member_id(cluster, front.member));
                if let Some(member) =
                    member.filter(|_| !front.urls.is_empty() && !raft::mutant!("finish-unlists-fronts"))
                {
                    member.client_ur_ls = front.urls;
                }
            }
        }
        Ok(listed)
    }

    fn header(&self) -> Option<pb::ResponseHeader> {
        // As in etcd, the header of these responses has no revision.
        Some(pb::ResponseHeader { revision: 0, ..header::now(&self.api) })
    }

    fn describe(&self, cluster: u128, member: Member) -> pb::Member {
        let Member { id, name, peer, role, .. } = member;
        let client = self.api.cluster().client_urls(id);
        let url =
            |scheme: &str, list: String| address::split(&list).map(|it| address::url(it, scheme)).collect();
        // As in etcd, a member has no name before it has started.
        let name = if name.is_empty() && !client.is_empty() { format!("n{}", id.0) } else { name };
        // Clients that take their endpoints from this list must stay at the fronts, or a return would leave them behind.
        let fronts = self.api.follow().view().map(|view| view.state.fronts.clone()).unwrap_or_default();
        let client_urls = match fronts.is_empty() || raft::mutant!("fronts-unlisted") {
            true => url(self.options.client_scheme, client),
            false => {
                // A member that has joined since may stand where one that has left stood.
                let (members, is_new) =
                    (self.api.follow().members(), fronts.iter().all(|(member, _)| *member != id));
                let is_own = |member: &NodeId| *member == id || (is_new && !members.contains(member));
                fronts.into_iter().filter(|(member, _)| is_own(member)).map(|(_, url)| url).collect()
            }
        };
        pb::Member {
            id: member_id(cluster, id.0),
            name,
            peer_ur_ls: url(self.options.peer_scheme, peer),
            client_ur_ls: client_urls,
            // Only members that wait for `member promote` count as learners. A joining member becomes a voter by
            // itself.
            is_learner: role == MemberRole::Learner,
        }
    }

    /// What the configuration gets for these URLs, if no member but `owner` has one of them.
    async fn free_address(&self, urls: &str, owner: Option<NodeId>) -> Result<String, Status> {
        let members = self.members(Consistency::Linearizable).await?;
        if members.iter().any(|member| Some(member.id) != owner && address::overlap(&member.peer, urls)) {
            return Err(Error::PEER_URL_EXISTS.into());
        }
        let stored = self.api.cluster().peer_address(urls, self.options.peer_scheme == "https").await;
        stored.map_err(|error| Status::failed_precondition(error.to_string()))
    }
}

/// Checks URLs such as `http://10.0.0.1:2380`, and returns them as one list.
fn peer_urls(urls: &[String]) -> Result<String, Status> {
    let is_valid = |url: &str| {
        let (host, port) = address::host_port(url).rsplit_once(':').unwrap_or_default();
        let has_host = !host.is_empty() && !host.contains(|c: char| "/,".contains(c) || c.is_whitespace());
        address::host_port(url) != url && has_host && port.parse::<u16>().is_ok()
    };
    let urls = urls.iter().map(|url| url.trim_end_matches('/'));
    if urls.len() == 0 || !urls.clone().all(is_valid) {
        return Err(Error::BAD_URLS.into());
    }
    Ok(address::join(urls))
}

#[tonic::async_trait]
impl cluster_server::Cluster for Cluster {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let pb::MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        let peer = self.free_address(&peer_urls(&peer_ur_ls)?, None).await?;
        let added = self.api.cluster().expect_member(peer.clone(), !is_learner).await;
        let nodes = added.map_err(|error| status(&error))?.configuration.nodes;
        let id = nodes.into_iter().find(|(_, member)| member.address == peer).map(|(id, _)| id);
        let id = id.map(|id| member_id(self.api.monitor().member_state().cluster, id.0));
        let members = self.listed(Consistency::Linearizable).await?;
        let member = members.iter().find(|member| Some(member.id) == id).cloned();
        Ok(Response::new(pb::MemberAddResponse { header: self.header(), member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let member = self.find(request.into_inner().id).await?;
        let members = self.change(Change::Remove(member.id)).await?;
        Ok(Response::new(pb::MemberRemoveResponse { header: self.header(), members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let urls = peer_urls(&peer_ur_ls)?;
        let Member { id, .. } = self.find(id).await?;
        let peer = self.free_address(&urls, Some(id)).await?;
        self.api.cluster().move_member(id, &peer).await.map_err(|error| status(&error))?;
        let members = self.listed(Consistency::Linearizable).await?;
        Ok(Response::new(pb::MemberUpdateResponse { header: self.header(), members }))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        let members = self.listed(convert::consistency(!request.into_inner().linearizable)).await?;
        Ok(Response::new(pb::MemberListResponse { header: self.header(), members }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let member = self.find(request.into_inner().id).await?;
        if !matches!(member.role, MemberRole::Learner | MemberRole::Joining) {
            return Err(Error::NOT_LEARNER.into());
        }
        if !self.is_ready_to_vote(member.id).await? {
            return Err(Error::LEARNER_NOT_READY.into());
        }
        let members = self.change(Change::Promote(member.id)).await?;
        Ok(Response::new(pb::MemberPromoteResponse { header: self.header(), members }))
    }
}

impl Cluster {
    /// Whether a learner has nine tenths of the log, which is what etcd requires to promote it, and a disk that is large enough.
    async fn is_ready_to_vote(&self, id: NodeId) -> Result<bool, Status> {
        let leader = self.api.monitor().leader_status().await.map_err(|error| status(&error))?;
        let peer = leader.peers.iter().find(|peer| peer.id == id.0);
        // Rounded up, or one that has never started would be in sync with a short log.
        let enough = leader.last - leader.last / 10;
        if !peer.is_some_and(|peer| peer.answers && peer.matched >= enough) {
            return Ok(false);
        }
        let Some(why) = kv::internal::why_no_promotion(&self.api, id, &leader).await else { return Ok(true) };
        tracing::warn!("refused to promote member {}: it {why}", id.0);
        Ok(false)
    }
}
