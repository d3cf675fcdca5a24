//! Keeps the copy's users equal to the source's. A watch shows no change of users, and only a snapshot has their passwords.
//!
//! A copy must not show a key to somebody whom the source would refuse. So it takes new keys only after it has seen that the source
//! still has the same users. `open_copy` covers the time after the source has enabled authentication.

use std::time::Duration;

use futures_util::future::join_all;
use kv::auth::Auth;
use kv::follow::{Event, Phase, Step};
use kv::internal::{ProposeError, Recipient, ask_agent};
use kv::server::{Api, FollowView};
use prost::Message as _;
use raft::clock::Monotonic;
use sha2::{Digest, Sha256};
use tonic::{Code, Status};

use super::problem::Refusal;
use super::source::{CALL_TIMEOUT, probe};
use super::{Follower, Message, Problem, Session};
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::{self as pb};

/// A bit in an identity. Release 0.3.0 copies the users without their revision, and does not set it. So its copy counts as outdated.
const WITH_REVISION: u64 = 1 << 63;
/// The bit of an identity that says that authentication is enabled.
pub(super) const ENABLED: u64 = 1;
/// The identity of a copy's users that are known to be outdated. No source has it.
pub(super) const OUTDATED: u64 = WITH_REVISION | ENABLED;

/// An older copy of the passwords was made for a command that has ended.
const PASSWORDS_AGE_MAX: Duration = Duration::from_secs(30);

/// What the source says about its users and roles.
#[derive(Clone, Copy, Debug)]
pub(super) struct SourceUsers {
    /// Changes when they do.
    pub(super) identity: u64,
    /// Whether it also changes with their passwords. In etcd 3.4 it does not.
    pub(super) covers_passwords: bool,
}

impl SourceUsers {
    pub(super) const fn is_enabled(self) -> bool {
        self.identity & ENABLED != 0
    }

    /// Whether these were copied last, also by release 0.3.0.
    pub(super) fn are_those_of(self, view: &FollowView) -> bool {
        view.state.users.is_some_and(|copied| (copied | WITH_REVISION) == (self.identity | WITH_REVISION))
    }
}

/// etcd 3.4 does not tell when a password changes. So each command for a cut needs a snapshot that began after it did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Passwords {
    #[default]
    Unknown,
    Wanted,
    Loading,
    Copied(Monotonic),
}

impl Passwords {
    pub(super) fn begin_load(&mut self) {
        if *self == Self::Wanted {
            *self = Self::Loading;
        }
    }

    pub(super) fn end_load(&mut self, now: Monotonic) {
        if *self == Self::Loading {
            *self = Self::Copied(now);
        }
    }

    pub(super) fn fail_load(&mut self) {
        if *self == Self::Loading {
            *self = Self::Wanted;
        }
    }

    /// Whether a command may go on. That uses up the copy; otherwise this asks for one.
    pub(super) fn take_if_copied(&mut self, now: Monotonic) -> bool {
        let is_copied = matches!(*self, Self::Copied(at) if now.since(at) < PASSWORDS_AGE_MAX);
        *self = match *self {
            _ if is_copied => Self::Unknown,
            Self::Loading => Self::Loading,
            _ => Self::Wanted,
        };
        is_copied
    }
}

impl Session {
    pub(super) async fn users(&self) -> Result<SourceUsers, Problem> {
        match self.counted_users().await? {
            Some(identity) => Ok(SourceUsers { identity, covers_passwords: true }),
            None => self.listed_users().await,
        }
    }

    /// The identity from the source's own count of changes. etcd 3.4 does not tell it.
    async fn counted_users(&self) -> Result<Option<u64>, Problem> {
        match self.call(self.auth().auth_status(pb::AuthStatusRequest {})).await {
            Ok(status) => Ok(Some(WITH_REVISION | status.auth_revision << 1 | u64::from(status.enabled))),
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            Err(status) => Err(status.into()),
        }
    }

    /// Hashes all that the source shows of its users. That takes a call for each user and role.
    async fn listed_users(&self) -> Result<SourceUsers, Problem> {
        let users = self.call(self.auth().user_list(pb::AuthUserListRequest {})).await?.users;
        let mut all = Sha256::new();
        for name in &users {
            let user = self.call(self.auth().user_get(pb::AuthUserGetRequest { name: name.clone() })).await?;
            all.update(format!("{name:?} {:?}", user.roles));
        }
        for role in self.call(self.auth().role_list(pb::AuthRoleListRequest {})).await?.roles {
            let request = pb::AuthRoleGetRequest { role: role.clone() };
            let found = self.call(self.auth().role_get(request)).await?;
            all.update(role);
            all.update(pb::AuthRoleGetResponse { header: None, ..found }.encode_to_vec());
        }
        // Authentication needs the user `root`.
        let is_enabled = users.iter().any(|name| name == "root") && self.has_authentication().await?;
        let hash = all.finalize().first_chunk().map_or(0, |start| u64::from_le_bytes(*start));
        Ok(SourceUsers {
            identity: hash & !ENABLED | u64::from(is_enabled),
            covers_passwords: users.is_empty(),
        })
    }

    /// Needs no login, and writes nothing to the source's log. With TLS, this member's certificate may stand for `root`, so that a read shows nothing.
    pub(super) async fn has_authentication(&self) -> Result<bool, Problem> {
        let has_tls = self.endpoint.name().starts_with("https");
        Ok(self.read_without_token().await?.is_some() || (has_tls && self.takes_logins().await?))
    }

    /// Why the source refuses a read from this member without its token, if it does.
    pub(super) async fn read_without_token(&self) -> Result<Option<Refusal>, Problem> {
        let mut client = KvClient::new(self.endpoint.with_token(None));
        match self.call(client.range(probe(0, true))).await {
            Ok(_) => Ok(None),
            Err(status) => match Refusal::of(&status) {
                Some(refusal) if refusal.concerns_login() => Ok(Some(refusal)),
                _ => Err(status.into()),
            },
        }
    }

    async fn takes_logins(&self) -> Result<bool, Problem> {
        let mut client = AuthClient::new(self.endpoint.with_token(None));
        let Err(status) = self.call(client.authenticate(pb::AuthenticateRequest::default())).await else {
            return Ok(true);
        };
        match Refusal::of(&status) {
            Some(Refusal::AuthenticationDisabled) => Ok(false),
            Some(Refusal::WrongPassword) => Ok(true),
            _ => Err(status.into()),
        }
    }
}

/// Whether a login is accepted, if its password `matches` this cluster's hash or not.
///
/// etcd 3.4 does not tell when a password changes. So its copy asks it at each login, and takes a new snapshot if the two disagree.
/// The hash alone decides only while no member reaches etcd. Then an operator may have to promote the copy.
pub(crate) async fn accepts_login(
    api: &Api,
    login: pb::AuthenticateRequest,
    matches: bool,
) -> Result<bool, Status> {
    let Some(view) = api.follow().view() else { return Ok(matches) };
    if view.state.phase != Phase::Following || !may_have_old_passwords(&view) {
        return Ok(matches);
    }
    let ask_source = async |through, login| {
        let answer = ask_agent(api, through, Message::CheckLogin(login).encode()).await;
        Some(*answer.ok()?.first()? == 1)
    };
    let Some(is_accepted) = ask_source(Recipient::Own, login).await else {
        // An empty login shows whether a member reaches the source. It does not get the password, because members may talk without TLS.
        let reaches_source = async |member| {
            tokio::select! {
                biased;
                answer = ask_source(Recipient::Member(member), pb::AuthenticateRequest::default()) => answer.is_some(),
                () = api.sleep(CALL_TIMEOUT) => false,
            }
        };
        if join_all(api.follow().members().into_iter().map(reaches_source)).await.contains(&true) {
            return Err(Status::unavailable(
                "this member cannot ask its source about the password; use another member",
            ));
        }
        return Ok(matches);
    };
    if is_accepted != matches {
        // If this gets lost, the next login asks again.
        let _ = ask_agent(api, Recipient::Leader, Message::CopyUsers.encode()).await;
    }
    Ok(matches && is_accepted)
}

/// Whether the copied users may have changed unnoticed. Their identity is then a hash with random upper bits, not the source's count.
pub(super) fn may_have_old_passwords(view: &FollowView) -> bool {
    view.state.users.is_some_and(|identity| identity & ENABLED != 0 && identity >> 32 != WITH_REVISION >> 32)
}

impl Follower {
    /// Fails unless the source still has the users that were copied last. It makes one call, or up to three to etcd 3.4.
    pub(super) async fn expect_same_users(&self, session: &Session) -> Result<(), Problem> {
        let copied = self.view().state.users;
        let is_same = match session.counted_users().await? {
            Some(identity) => copied == Some(identity),
            None => copied.is_some_and(|it| it & ENABLED != 0) || !session.has_authentication().await?,
        };
        if is_same || raft::mutant!("keys-before-users") { Ok(()) } else { Err(Problem::UsersChanged) }
    }

    /// Asks for a snapshot if the source has other users than the copy.
    pub(super) async fn poll_users(&self, session: &Session) -> Result<(), Problem> {
        let users = session.users().await?;
        if users.is_enabled() {
            self.refuse_strangers().await?;
        }
        if Some(users.identity) != self.view().state.users {
            self.wants_snapshot.send_replace(true);
        }
        Ok(())
    }

    /// Replaces this cluster's users by the source's, unless it has them already. Each replacement raises their revision, which would
    /// end tokens that the source still accepts.
    pub(super) async fn copy_users(
        &self,
        view: &FollowView,
        source: &Auth,
        identity: u64,
    ) -> Result<(), Problem> {
        let _copying = self.copying_users.lock().await;
        let was_closed_meanwhile =
            self.view().state.users == Some(OUTDATED) && view.state.users != Some(OUTDATED);
        if was_closed_meanwhile && !source.is_enabled() {
            // The snapshot is older than that, and would open the copy again.
            return Err(Problem::UsersChanged);
        }
        let has_them = view.state.phase == Phase::Following
            && self.view().state.users == Some(identity)
            && self.api.access().auth_of_member().await.is_ok_and(|own| is_copy(&own, source));
        if has_them {
            return Ok(());
        }
        let step = Step::InTurn(view.state.turn, Event::Users(Box::new(source.clone()), identity));
        match kv::internal::propose_step(&self.api, &step).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(Problem::TurnEnded),
            Err(ProposeError::TooLarge { bytes, limit }) => Err(Problem::Uncopyable(format!(
                "the source's users and roles, which have {bytes} bytes; delete some there, until they have at most {limit}"
            ))),
            Err(error) => Err(error.to_string().into()),
        }
    }
}

/// Whether `own` has the source's users, passwords and roles, and accepts no token that the source has ended.
fn is_copy(own: &Auth, source: &Auth) -> bool {
    let [own_users, source_users] = [own, source]
        .map(|auth| auth.users().iter().map(|(name, user)| (name, user.password(), user.roles())));
    own.is_enabled() == source.is_enabled()
        && own.reported_revision() >= source.reported_revision()
        && own.roles() == source.roles()
        && own_users.eq(source_users)
}

#[cfg(test)]
mod tests {
    use raft::clock::{Clock, RealClock};

    use super::*;

    #[test]
    fn only_a_snapshot_that_began_after_the_command_has_its_passwords() {
        let now = RealClock.now();
        let mut passwords = Passwords::default();
        passwords.begin_load();
        assert!(!passwords.take_if_copied(now));
        passwords.end_load(now);
        assert!(!passwords.take_if_copied(now), "that snapshot began earlier");
        passwords.begin_load();
        passwords.fail_load();
        assert_eq!(passwords, Passwords::Wanted, "the next command asks again");
        passwords.begin_load();
        passwords.end_load(now);
        assert!(passwords.take_if_copied(now));
        assert!(!passwords.take_if_copied(now), "the next command needs its own");
    }
}
