//! Handles requests about the cluster's members: listing them, changing them, and transferring the leadership.
//!
//! The members and their addresses come from the newest configuration in the log (§4.1), where a member's context holds
//! its client address. An address in the node's own options overrides the one in the configuration, so that an operator
//! can correct a wrong address. Until the node is running, only the options are known.
//!
//! A request to change the membership can name the configuration that it expects, and is refused if another one is in
//! force. This check must not race with another change, so the server makes one change at a time. The leader may
//! still change the configuration by itself: it leaves joint configurations and promotes learners that have caught
//! up. If that comes between the check and the change, the core refuses the change because another one is in
//! progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::address;
use raft::core::{self, Change, Configuration, NodeId, Reason};
use raft::healing::next_id;

use crate::wire::{
    Addresses, Contact, Member, MemberRole, Membership, Outcome, Reply, RequestBody, ServerReason,
};

use super::parts::Cluster;
use super::quorum_check::{MemberChangeError, is_risky};
use super::survey::{NoAnswer, OBSTACLES};
use super::{Running, Service, server_reason};
use crate::client::{ClientError, Consistency, NewMember};
use crate::server::forward::wrong_answer;
use crate::server::local::Attached;

impl Service {
    /// The newest configuration in this node's log, once the node is running.
    fn newest(&self) -> Option<Membership> {
        let newest = self.local.node()?.membership.borrow();
        Some(Membership {
            index: newest.index.0,
            committed: newest.committed,
            overrides: self.overrides(&newest.configuration),
            configuration: (*newest.configuration).clone(),
        })
    }

    /// The members that this node's options have at other addresses than `configuration`.
    fn overrides(&self, configuration: &Configuration) -> BTreeMap<NodeId, Addresses> {
        let differing = configuration.nodes.iter().filter_map(|(id, member)| {
            let listed = Addresses { peer: member.address.clone(), client: Contact::of(member).client };
            let used = Addresses {
                peer: self.local.options.peers.get(id).cloned().unwrap_or_else(|| listed.peer.clone()),
                client: self.local.options.clients.get(id).cloned().unwrap_or_else(|| listed.client.clone()),
            };
            let is_same = |used: &str, listed: &str| used == listed || address::overlap(used, listed);
            let differs = !is_same(&used.peer, &listed.peer) || !is_same(&used.client, &listed.client);
            let plain = |list: &str| address::plain(list).to_owned();
            differs.then(|| (*id, Addresses { peer: plain(&used.peer), client: plain(&used.client) }))
        });
        differing.collect()
    }

    /// The client address of member `id`, if known, as clients of the native protocol understand it.
    pub(crate) fn client_of(&self, id: NodeId) -> Option<String> {
        self.client_urls_of(id).map(|urls| address::plain(&urls).to_owned())
    }

    /// All client addresses of member `id`, if known.
    pub(super) fn client_urls_of(&self, id: NodeId) -> Option<String> {
        let known = self.local.options.clients.get(&id).cloned();
        known.or_else(|| client_in(&self.local.node()?.membership.borrow().configuration, id))
    }

    /// Lists the members. Until the node is running, lists the members in its options.
    pub(crate) fn members(&self) -> Vec<Member> {
        let leader = self.local.node().and_then(|node| node.leadership.borrow().leader);
        let member = |id: NodeId, name: String, peer: String, role| {
            let client = self.client_of(id).unwrap_or_default();
            Member { id, name, client, peer, role, leader: leader == Some(id) }
        };
        match self.newest() {
            Some(Membership { configuration, .. }) => {
                let role = |id| MemberRole::of(id, &configuration).unwrap_or(MemberRole::Learner);
                let listed = |id| configuration.nodes.get(&id).map(|m| m.address.clone()).unwrap_or_default();
                let peer = |id| self.local.options.peers.get(&id).cloned().unwrap_or_else(|| listed(id));
                let name = |id| configuration.nodes.get(&id).map(|m| Contact::of(m).name).unwrap_or_default();
                configuration
                    .members()
                    .into_iter()
                    .map(|id| member(id, name(id), peer(id), role(id)))
                    .collect()
            }
            None => {
                let listed = self.local.options.clients.keys();
                listed.map(|id| member(*id, String::new(), String::new(), MemberRole::Voter)).collect()
            }
        }
    }

    /// Starts a request about the members on this member, which must lead.
    pub(super) fn lead_members(self: &Arc<Self>, body: RequestBody) -> Result<Running, ServerReason> {
        self.local.leading()?;
        let service = Arc::clone(self);
        Ok(Running::new(async move {
            match body {
                RequestBody::Membership => service.membership().await,
                RequestBody::LeaderStatus => Ok(Reply::Status(Box::new(service.report().await))),
                RequestBody::ChangeMembers { changes, expected } => service.change(changes, expected).await,
                RequestBody::AddMember { id, peer, client, joining, expected } => {
                    service.add(NewMember { id, peer, client, joining }, expected).await
                }
                RequestBody::ExpectMember { peer, joining } => service.expect(peer, joining).await,
                RequestBody::TransferLeader { to } => service.transfer(to).await,
                other => panic!("{other:?} is not a request for the leader"),
            }
        }))
    }

    /// Sends the leader a request that it answers with its configuration.
    pub(crate) async fn ask_about_members(&self, body: RequestBody) -> Result<Membership, ClientError> {
        match self.forwarder.call(body).await? {
            Reply::Membership(membership) => Ok(*membership),
            _ => Err(wrong_answer()),
        }
    }

    async fn membership(&self) -> Outcome {
        // After this, the node's log holds every configuration that was acknowledged before the request.
        self.local.ready()?.raft.read_index().await.map_err(ServerReason::Raft)?;
        Ok(self.current_membership())
    }

    /// The answer with the newest configuration.
    fn current_membership(&self) -> Reply {
        Reply::Membership(Box::new(self.newest().unwrap_or_default()))
    }

    /// Refuses if the newest configuration is not the expected one.
    fn check_expected(&self, node: &Attached, expected: Option<u64>) -> Result<(), ServerReason> {
        let index = node.membership.borrow().index.0;
        match expected {
            Some(expected) if expected != index => Err(ServerReason::MembershipChanged { index }),
            _ => Ok(()),
        }
    }

    async fn change(&self, changes: Vec<Change>, expected: Option<u64>) -> Outcome {
        let node = self.local.ready()?;
        check_changes(&changes).map_err(ServerReason::Invalid)?;
        let _one_at_a_time = self.begin_change()?;
        self.check_expected(node, expected)?;
        // A caller that names the configuration has judged the change.
        if expected.is_none() {
            self.check_quorum(&changes).await.map_err(refusal)?;
        }
        let changed = node.raft.change_membership(changes).await;
        changed.map_err(|error| error.map(ServerReason::Raft))?;
        Ok(self.current_membership())
    }

    /// Checks a change that `member` has judged and passed on, unless that member knows the health of the others. One of an older
    /// release knows only who answers.
    pub(crate) async fn check_change_of(
        &self,
        member: NodeId,
        changes: &[Change],
    ) -> Result<(), ServerReason> {
        self.local.leading()?;
        if !is_risky(changes) {
            return Ok(());
        }
        // A member that does not answer may be of any release.
        let Err(no_answer) = self.survey_one(member, OBSTACLES).await else { return Ok(()) };
        match self.check_quorum(changes).await {
            Ok(_) => Ok(()),
            Err(MemberChangeError::Unhealthy(danger)) if no_answer == NoAnswer::OlderRelease => {
                tracing::warn!("refused a membership change that member {} passed on: {danger}", member.0);
                // A member of 0.3.0 reports this reason to etcd's clients as "too few members", and any other as "invalid URLs".
                Err(Reason::NoVoters.into())
            }
            Err(error) => Err(refusal(error)),
        }
    }

    /// Makes a change that this leader has planned itself, for the configuration at `expected`.
    pub(crate) async fn change_unless_unsafe(&self, changes: Vec<Change>, expected: u64) -> Outcome {
        let node = self.local.leading()?;
        self.check_quorum(&changes).await.map_err(refusal)?;
        let _one_at_a_time = self.begin_change()?;
        self.check_expected(node, Some(expected))?;
        let changed = node.raft.change_membership(changes).await;
        changed.map_err(|error| error.map(ServerReason::Raft))?;
        Ok(self.current_membership())
    }

    async fn add(&self, member: NewMember, expected: Option<u64>) -> Outcome {
        let node = self.local.ready()?;
        self.check_new(node, &member)?;
        let _one_at_a_time = self.begin_change()?;
        self.check_expected(node, expected)?;
        let NewMember { id, peer, client, joining } = member;
        let added = node.raft.add_member(id, peer, client.into(), joining).await;
        added.map_err(|error| error.map(ServerReason::Raft))?;
        Ok(self.current_membership())
    }

    /// Adds a member with the next free id. When it has started, [`new_members`](crate::server::tasks) asks it for its
    /// incarnation and adds that.
    async fn expect(&self, peer: String, joining: bool) -> Outcome {
        let node = self.local.ready()?;
        let _one_at_a_time = self.begin_change()?;
        let id = next_id(&node.membership.borrow().configuration);
        self.check_new(node, &NewMember { id, client: peer.clone(), peer: peer.clone(), joining })?;
        let member = core::Member::at(peer);
        let added = node.raft.change_membership(vec![Change::AddLearner { id, member, joining }]).await;
        added.map_err(|error| error.map(ServerReason::Raft))?;
        Ok(self.current_membership())
    }

    pub(crate) fn begin_change(&self) -> Result<tokio::sync::MutexGuard<'_, ()>, ServerReason> {
        Ok(self.changing.try_lock().map_err(|_| Reason::ChangeInProgress)?)
    }

    /// Checks everything that can be checked before contacting the new member.
    fn check_new(&self, node: &Attached, new: &NewMember) -> Result<(), ServerReason> {
        if new.id.0 == 0 {
            return Err(Reason::IdZero.into());
        }
        check_addresses(new.id, &new.peer, &new.client).map_err(ServerReason::Invalid)?;
        let configuration = Arc::clone(&node.membership.borrow().configuration);
        if configuration.contains(new.id) {
            return Err(Reason::AlreadyMember(new.id).into());
        }
        if configuration.removed.contains(&new.id) {
            return Err(Reason::IdUsed(new.id).into());
        }
        match taken(&configuration, new) {
            Some((address, id)) => Err(ServerReason::Invalid(format!(
                "the address {address} already belongs to member {}",
                id.0
            ))),
            None => Ok(()),
        }
    }

    async fn transfer(&self, to: Option<NodeId>) -> Outcome {
        let to = match to {
            Some(to) => self.check_successor(to).await.map(|()| Some(to))?,
            None => self.choose_successor().await?,
        };
        let leader = self.local.ready()?.raft.transfer_leadership(to).await;
        leader.map(Reply::Leader).map_err(|error| error.map(ServerReason::Raft))
    }
}

impl Cluster<'_> {
    /// Lists the members.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn members(self, consistency: Consistency) -> Result<Vec<Member>, ClientError> {
        self.up_to_date(consistency).await?;
        Ok(self.service.members())
    }

    /// The leader's configuration, including every acknowledged change.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn membership(self) -> Result<Membership, ClientError> {
        self.service.ask_about_members(RequestBody::Membership).await
    }

    /// See [`Client::expect_member`](crate::client::Client::expect_member).
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn expect_member(self, peer: String, joining: bool) -> Result<Membership, ClientError> {
        self.service.ask_about_members(RequestBody::ExpectMember { peer, joining }).await
    }

    /// Transfers the leadership to `to`, or to the most up-to-date voter. Returns the new leader.
    ///
    /// # Errors
    /// See [`ClientError`]. If the outcome is unknown, the member may still take over.
    pub async fn transfer_leader(self, to: Option<NodeId>) -> Result<NodeId, ClientError> {
        self.service.note_transfer_request(self.caller(), "of etcd's API");
        match self.service.forwarder.call(RequestBody::TransferLeader { to }).await? {
            Reply::Leader(leader) => Ok(leader),
            _ => Err(wrong_answer()),
        }
    }
}

fn refusal(error: MemberChangeError) -> ServerReason {
    match error {
        MemberChangeError::Unhealthy(danger) => ServerReason::Invalid(danger.to_string()),
        MemberChangeError::Failed(error) => server_reason(error.reason().clone()),
    }
}

/// The maximum length of an address: a host name has at most 253 bytes.
const ADDRESS_BYTES_MAX: usize = 300;

/// The maximum number of a member's addresses, for peers and for clients each.
const ADDRESSES_MAX: usize = 16;

/// The maximum length of a member's name.
const NAME_BYTES_MAX: usize = 300;

/// Whether an address can be written to messages, files and logs. Only the network knows whether it is valid.
fn is_address(address: &str) -> bool {
    let unprintable = |c: char| c.is_whitespace() || c.is_control();
    let fits = |one: &str| !one.is_empty() && one.len() <= ADDRESS_BYTES_MAX && !one.contains(unprintable);
    address.split(',').count() <= ADDRESSES_MAX && address.split(',').all(fits)
}

fn check_addresses(id: NodeId, peer: &str, client: &str) -> Result<(), String> {
    for (what, address) in [("peer", peer), ("client", client)] {
        if !is_address(address) {
            return Err(format!(
                "the {what} address of member {} is {address:?}; it must have 1 to \
                 {ADDRESS_BYTES_MAX} bytes and no spaces, and a list can have {ADDRESSES_MAX} addresses",
                id.0
            ));
        }
    }
    Ok(())
}

/// The maximum number of steps in one change. It bounds the configuration, which is written to the log as a whole.
const CHANGES_MAX: usize = 64;

/// Checks changes for mistakes that the core does not check, because only this store knows about client addresses.
pub(crate) fn check_changes(changes: &[Change]) -> Result<(), String> {
    if changes.len() > CHANGES_MAX {
        return Err(format!("the change has {} steps; the limit is {CHANGES_MAX}; split it", changes.len()));
    }
    for change in changes {
        let (Change::AddLearner { id, member, .. }
        | Change::AddVoter { id, member }
        | Change::Update { id, member }) = change
        else {
            continue;
        };
        // The member was added before it ran, and only its address for peers is known. The core checks that.
        if matches!(change, Change::Update { .. }) && member.incarnation == 0 && member.context.is_empty() {
            check_addresses(*id, &member.address, &member.address)?;
            continue;
        }
        if member.incarnation == 0 {
            return Err(format!(
                "the incarnation of member {} is missing; use AddMember, which asks the member for it",
                id.0
            ));
        }
        if std::str::from_utf8(&member.context).is_err() {
            return Err(format!("the client address of member {} is not text", id.0));
        }
        let Contact { client, name } = Contact::of(member);
        check_addresses(*id, &member.address, &client)?;
        if name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
            return Err(format!(
                "the name of member {} is {name:?}; it must be one line of up to {NAME_BYTES_MAX} bytes",
                id.0
            ));
        }
    }
    Ok(())
}

/// The client address of member `id` in the configuration.
fn client_in(configuration: &Configuration, id: NodeId) -> Option<String> {
    let client = Contact::of(configuration.nodes.get(&id)?).client;
    (!client.is_empty()).then_some(client)
}

/// Finds an address of the new member that another member already has, and that member.
fn taken(configuration: &Configuration, new: &NewMember) -> Option<(String, NodeId)> {
    let members = || configuration.nodes.iter().filter(|(id, _)| configuration.contains(**id));
    BTreeSet::from([&new.peer, &new.client]).into_iter().find_map(|wanted| {
        let has = |list: &str| address::overlap(list, wanted);
        let (id, _) =
            members().rfind(|(_, member)| has(&member.address) || has(&Contact::of(member).client))?;
        Some((wanted.clone(), *id))
    })
}
