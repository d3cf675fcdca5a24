//! Renews leases and reports on them, for callers who may use their keys.
//!
//! The rules are etcd's. Renewing a lease keeps its keys, so it needs the permission to write them. The list of leases gives
//! their ids away, so it needs the permission to read the keys of all.

use super::Api;
use super::users::refused;
use crate::auth::Rights;
use crate::client::{ClientError, Consistency};
use crate::command::{Access, AuthError, LeaseId};
use crate::server::limits::{AnswerSize, Place};
use crate::server::service::{Attached, run_on};
use crate::state_machine::KvReader;
use crate::wire::LeaseReport;

const SHORT_LIST_MAX: usize = 256;

impl Api {
    /// Renews a lease. Returns `None` if it has ended.
    ///
    /// # Errors
    /// The caller may not write all its keys, or see [`ClientError`].
    pub async fn keep_lease_alive(&self, lease: LeaseId) -> Result<Option<LeaseReport>, ClientError> {
        let reader = &self.with_newest_users().await?.reader;
        let auth = reader.auth();
        let rights = auth.rights(&self.caller).map_err(refused)?;
        check_keys(reader, rights, lease, Access::Write).map_err(refused)?;
        self.client().keep_lease_alive(lease).await
    }

    /// Returns how long a lease still lives, and with `with_keys` its keys. Returns `None` if it has ended.
    ///
    /// # Errors
    /// The caller may not read all keys that it asks for, or see [`ClientError`].
    pub async fn lease(&self, lease: LeaseId, with_keys: bool) -> Result<Option<LeaseReport>, ClientError> {
        let keys = |reader: &KvReader| reader.leases().get(lease).map_or(0, |(_, keys)| keys.len());
        let _place = self.place_for_list(|reader| if with_keys { keys(reader) } else { 0 }).await;
        let report = self.client().lease(lease, with_keys).await?;
        let keys = report.as_ref().map_or(&[][..], |report| &report.keys);
        let auth = self.with_newest_users().await?.reader.auth();
        let checked =
            auth.rights(&self.caller).and_then(|rights| rights.check_each(keys.iter(), Access::Read));
        checked.map(|()| report).map_err(refused)
    }

    /// Returns all leases.
    ///
    /// # Errors
    /// The caller may not read the keys of all, or see [`ClientError`].
    pub async fn leases(&self) -> Result<Vec<LeaseId>, ClientError> {
        let _place = self.place_for_list(|reader| reader.leases().len()).await;
        let leases = self.client().leases().await?;
        let (reader, caller) = (self.with_newest_users().await?.reader.clone(), self.caller.clone());
        let checked = run_on(&self.shared.service.worker, move || {
            let auth = reader.auth();
            let rights = auth.rights(&caller)?;
            leases.iter().try_for_each(|lease| check_keys(&reader, rights, *lease, Access::Read))?;
            Ok(leases)
        });
        checked.await.map_err(|reason| self.here(reason))?.map_err(refused)
    }

    /// A long list of keys or leases waits like a large range.
    async fn place_for_list(&self, length: impl FnOnce(&KvReader) -> usize) -> Option<Place> {
        let length = self.shared.service.node().map_or(0, |node| length(&node.reader));
        if length > SHORT_LIST_MAX { Some(self.place_for_range(AnswerSize::Large).await) } else { None }
    }

    /// While authentication is enabled, waits until this member has the newest permissions and the newest keys of leases.
    async fn with_newest_users(&self) -> Result<&Attached, ClientError> {
        self.know_users().await?;
        match self.shared.service.node().filter(|node| !node.reader.auth().is_enabled()) {
            Some(node) => Ok(node),
            None => self.up_to_date(Consistency::Linearizable).await,
        }
    }
}

fn check_keys(
    reader: &KvReader,
    rights: Rights<'_>,
    lease: LeaseId,
    access: Access,
) -> Result<(), AuthError> {
    if rights.are_all() {
        return Ok(());
    }
    reader.leases().get(lease).map_or(Ok(()), |(_, keys)| rights.check_each(keys, access))
}
