//! Finds out who a caller is, and what it may do.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use raft::clock;

use super::Api;
use super::parts::Access;
use super::tokens::Proof;
use crate::auth::{Auth, AuthSettings, Rights, Rule, TokenIssuer};
use crate::client::{ClientError, ClientReason, Consistency};
use crate::command::{AuthError, Caller};
use crate::server::local::{Attached, REQUEST_TIMEOUT, timed_out};
use crate::version::ClusterVersion;

/// How long a login waits for a new cluster to raise its version.
const FOUNDING_MAX: Duration = Duration::from_secs(2);

impl Access<'_> {
    /// This member's settings for tokens and passwords.
    #[must_use]
    pub fn auth_settings(self) -> AuthSettings {
        self.service.tokens.settings()
    }

    /// Replaces this member's settings for tokens and passwords, for all protocols. Call it when the front end is made.
    pub fn set_auth_settings(self, settings: AuthSettings) {
        self.service.tokens.set_settings(settings);
    }

    /// Makes this member accept the tokens of an outside issuer besides the cluster's own, for all protocols. Call it when the
    /// front end is made. Only the first call counts.
    pub fn set_token_issuer(self, issuer: Arc<dyn TokenIssuer>) {
        let _ = self.service.tokens.issuer.set(issuer);
    }

    /// Finds the caller of a request, and applies the rule of its method. Returns the store as that caller sees it.
    ///
    /// # Errors
    /// The caller is refused, or this member cannot judge it yet and cannot reach the cluster.
    pub async fn enter(self, rule: Rule, proof: Proof<'_>) -> Result<Api, ClientError> {
        // These must work whatever the client has sent, and while the member cannot judge it.
        let caller =
            if rule == Rule::Anyone { Caller::Anonymous } else { self.caller_of(rule, proof).await? };
        let api = self.for_caller(caller);
        api.access().admit(rule).await?;
        Ok(api)
    }

    /// Signs a token for a caller who has proved who they are.
    ///
    /// # Errors
    /// Authentication is disabled, the user has another password by now, or this member cannot reach the cluster.
    pub async fn token(self, caller: Caller) -> Result<Bytes, ClientError> {
        if !self.service.holds_writes() {
            self.open_session().await?;
        }
        // A cluster that was just restored is about to raise its version, which would end the token at once.
        let service = &self.service;
        let _ = clock::timeout(&*service.local.clock, FOUNDING_MAX, service.founding.lock()).await;
        let node = self.up_to_date(Consistency::Linearizable).await?;
        let auth = node.reader.auth_for_callers().map_err(refused)?;
        if !auth.is_enabled() {
            return Err(refused(AuthError::NotEnabled));
        }
        auth.rights(&caller).map_err(refused)?;
        let feature = "binding tokens to one cluster, so that others from the same backup refuse them,";
        if let Err(error) = node.reader.cluster_version().require(ClusterVersion::V3, feature) {
            self.service.unbound_tokens.call_once(|| tracing::warn!("{error}"));
        }
        Ok(node.sign(&service.tokens, &auth, caller))
    }

    /// Under a leader that does not advance cluster time by itself, the commands of the session do.
    async fn open_session(&self) -> Result<(), ClientError> {
        let opened = clock::timeout(
            &*self.service.local.clock,
            REQUEST_TIMEOUT,
            self.service.forwarder.open_session(),
        );
        match opened.await.map_err(|clock::Elapsed| timed_out(None))? {
            // Users must be able to read, and to save a backup. Cluster time stands still anyway while no command fits.
            Err(error)
                if matches!(error.reason().raft(), Some(raft::core::Reason::NoSpace { .. }))
                    && !raft::mutant!("login-needs-space") => {}
            opened => drop(opened?),
        }
        Ok(())
    }

    /// The users and roles.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn auth(self) -> Result<Arc<Auth>, ClientError> {
        self.up_to_date(Consistency::Linearizable).await?.reader.auth_for_callers().map_err(refused)
    }

    /// The users and roles, for requests about this member alone. Without a majority, they are those that it knows.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn auth_of_member(self) -> Result<Arc<Auth>, ClientError> {
        let reader = &self.newest().await?.reader;
        let auth = if self.caller == Caller::Cluster {
            reader.auth_for_cluster()
        } else {
            reader.auth_for_callers()
        };
        auth.map_err(refused)
    }

    /// Waits until this member knows the users. Just after its start, it may not even know that authentication is enabled.
    ///
    /// # Errors
    /// This member cannot reach the cluster.
    pub async fn know_users(self) -> Result<(), ClientError> {
        let has_caught_up = |node: &Attached| node.has_caught_up.load(Ordering::Acquire);
        if !self.service.local.node().is_some_and(has_caught_up) {
            self.up_to_date(Consistency::Linearizable).await?;
        }
        Ok(())
    }

    /// Refuses the caller as far as that is possible without the content of its request.
    ///
    /// # Errors
    /// The caller is refused, or this member cannot reach the cluster.
    pub async fn admit(self, rule: Rule) -> Result<(), ClientError> {
        let users = match rule {
            Rule::Anyone | Rule::Keys => return Ok(()),
            Rule::Watches => return self.know_users().await,
            Rule::User | Rule::KeysBehind | Rule::Own => return self.check(|_| Ok(())).await,
            // The method may have to wait for the cluster. Authentication must not be enabled after the check and before that.
            Rule::Root => self.auth().await?,
            Rule::RootOfMember => self.auth_of_member().await?,
        };
        users.rights(&self.caller).and_then(|rights| rights.root()).map_err(refused)
    }

    /// The [revision](Auth::revision) of the users and roles that this member knows.
    #[must_use]
    pub fn users_revision(self) -> u64 {
        self.service.local.node().map_or(0, |node| node.reader.auth().revision())
    }

    /// Completes when this member knows other users and roles than those of `revision`.
    pub async fn users_change(self, revision: u64) {
        let Some(node) = self.service.local.node() else { return };
        loop {
            let mut changed = pin!(node.watches.users_changed().notified());
            // From here on no notification is missed.
            changed.as_mut().enable();
            if self.users_revision() != revision {
                return;
            }
            changed.await;
        }
    }

    /// Completes as soon as this member knows that the caller's rights do not pass `check`. For requests that wait.
    pub async fn until_refused(
        self,
        check: impl Fn(Rights<'_>) -> Result<(), AuthError> + Send + Sync,
    ) -> AuthError {
        loop {
            let revision = self.users_revision();
            if let Err(error) = self.check_here(&check) {
                return error;
            }
            self.users_change(revision).await;
        }
    }

    /// Refuses the caller while authentication is enabled, unless it is a user whose rights pass `check`.
    ///
    /// # Errors
    /// The caller is refused, or this member cannot reach the cluster.
    pub async fn check(
        self,
        check: impl Fn(Rights<'_>) -> Result<(), AuthError> + Send + Sync,
    ) -> Result<(), ClientError> {
        self.know_users().await?;
        if self.check_here(&check).is_ok() {
            return Ok(());
        }
        // This member may not know the newest roles yet.
        let _ = self.up_to_date(Consistency::Linearizable).await;
        self.check_here(&check).map_err(refused)
    }

    /// Like [`check`](Self::check), as far as this member knows now. Call [`know_users`](Self::know_users) first.
    ///
    /// # Errors
    /// The caller is refused.
    pub fn check_here(self, check: impl Fn(Rights<'_>) -> Result<(), AuthError>) -> Result<(), AuthError> {
        check(self.known_auth()?.rights(&self.caller)?)
    }
}

impl Api {
    pub(super) async fn caller_of(&self, rule: Rule, proof: Proof<'_>) -> Result<Caller, ClientError> {
        let check = || {
            let node = self.service.local.node().ok_or(AuthError::Behind)?;
            node.identify(&self.service.tokens, &*node.reader.auth_for_callers()?, rule, proof)
        };
        match proof {
            Proof::None => Ok(Caller::Anonymous),
            Proof::Certificate(_) => {
                if rule == Rule::Watches {
                    // A stream of watches keeps its caller for life.
                    self.access().know_users().await?;
                } else {
                    // A member without a majority still serves serializable reads, by the users that it has. A write or a
                    // linearizable read checks its caller again.
                    tokio::select! {
                        biased;
                        _ = self.access().know_users() => {}
                        () = self.service.until_alone(), if !raft::mutant!("certificate-awaits-leader") => {}
                    }
                }
                if let Ok(caller) = check() {
                    return Ok(caller);
                }
                // This member may not know the newest users yet.
                self.access().auth_of_member().await?;
                check().map_err(refused)
            }
            Proof::Token(_) | Proof::MemberToken(_) => {
                let mut checked = check();
                if checked == Err(AuthError::Behind) {
                    self.up_to_date(Consistency::Linearizable).await?;
                    checked = check();
                }
                Ok(checked.unwrap_or(Caller::Unknown))
            }
        }
    }

    fn known_auth(&self) -> Result<Arc<Auth>, AuthError> {
        self.service.local.node().ok_or(AuthError::Behind)?.reader.auth_for_callers()
    }
}

pub(crate) fn refused(error: AuthError) -> ClientError {
    ClientReason::Refused(error.into()).into()
}
