//! The members of a restored cluster, as etcd's runbooks name them.
//!
//! `etcdutl snapshot restore` fixes the members, and the server then ignores its own `--initial-cluster` and
//! `--initial-cluster-state`. Those of kubeadm, for one, describe the cluster at the time when each node joined it.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use raft::datadir;
use raft::datadir::remove::{self, Replacement};
use raft::disk::{Disk, RealDisk};
use raft::snapshot::{self, restore_dir};
use raft::supervisor::decide::{Founders, NamedRestore};
use serde::{Deserialize, Serialize};

use super::{ClusterState, EtcdArgs};
use crate::config::units;
use crate::config::{ConfigError, Overrides};

/// Whether `data_dir` has a backup with which no node has started yet.
pub(crate) fn is_restored(data_dir: &Path) -> bool {
    let disk: raft::disk::SharedDisk = std::sync::Arc::new(RealDisk);
    // The start reports a directory that cannot be read.
    snapshot::files(&disk, &restore_dir(data_dir)).is_ok_and(|files| !files.is_empty())
}

/// The flags of a restore that name the members. They wait beside the backup, and the first start removes both.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RestoredMembers {
    name: String,
    initial_cluster: String,
}

impl RestoredMembers {
    /// Checks the flags as the server would.
    pub(crate) fn new(
        name: &str,
        initial_cluster: &str,
        peer_urls: Option<&str>,
    ) -> Result<Self, ConfigError> {
        let args = EtcdArgs {
            name: Some(name.to_owned()),
            initial_cluster: Some(initial_cluster.to_owned()),
            initial_advertise_peer_urls: peer_urls.map(str::to_owned),
            ..EtcdArgs::default()
        };
        args.add_to(Overrides::default(), true, None)?;
        let mut listed = Vec::from_iter(args.listed()?.into_values());
        while let Some(address) = listed.pop() {
            if listed.iter().any(|other| raft::address::overlap(other, &address)) {
                return Err(ConfigError::Value(format!("--initial-cluster: {address} is listed twice")));
            }
        }
        Ok(Self { name: name.to_owned(), initial_cluster: initial_cluster.to_owned() })
    }

    fn path(data_dir: &Path) -> PathBuf {
        restore_dir(data_dir).join(datadir::RESTORED_MEMBERS)
    }

    /// Writes the file, durably. That comes before the backup, or a crash could leave a backup that starts with other members.
    pub(crate) fn store(&self, data_dir: &Path) -> io::Result<()> {
        let dir = restore_dir(data_dir);
        RealDisk.create_dir_all(&dir)?;
        let content = serde_json::to_vec(self)?;
        datadir::replace(
            &RealDisk,
            &dir,
            datadir::RESTORED_MEMBERS_STAGED,
            &[datadir::RESTORED_MEMBERS],
            &content,
        )
    }

    /// Removes the file of a restore that has failed or was interrupted.
    pub(crate) fn remove_unfinished(data_dir: &Path) -> io::Result<()> {
        if is_restored(data_dir) {
            return Ok(());
        }
        remove::file(&RealDisk, &restore_dir(data_dir).join(datadir::ETCD_MEMBERS), Replacement::NoData)?;
        remove::file(&RealDisk, &Self::path(data_dir), Replacement::NoData).map(drop)
    }

    pub(crate) fn load(data_dir: &Path) -> Result<Option<Self>, ConfigError> {
        if !is_restored(data_dir) {
            return Ok(None);
        }
        let path = Self::path(data_dir);
        match std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|source| ConfigError::Read { path, source }),
        }
    }

    /// The number of members. One with several URLs is listed several times.
    pub(crate) fn count(&self) -> usize {
        let entries =
            units::items(&self.initial_cluster).filter(|entry| !super::list::is_commented_out(entry));
        let names = entries.filter_map(|member| member.split_once('='));
        names.map(|(name, _)| name.trim()).collect::<std::collections::BTreeSet<_>>().len()
    }
}

/// Notes the members of an etcd that is migrated, durably. `list` has the form of `--initial-cluster`.
pub(crate) fn store_members_of_etcd(data_dir: &Path, list: &str) -> io::Result<()> {
    let dir = restore_dir(data_dir);
    RealDisk.create_dir_all(&dir)?;
    let lines = list.replace(',', "\n") + "\n";
    datadir::replace(
        &RealDisk,
        &dir,
        datadir::RESTORED_MEMBERS_STAGED,
        &[datadir::ETCD_MEMBERS],
        lines.as_bytes(),
    )
}

/// The list from [`store_members_of_etcd`], if the directory has a migrated state with which no node has started yet.
pub(crate) fn load_members_of_etcd(data_dir: &Path) -> Result<Option<String>, ConfigError> {
    let path = restore_dir(data_dir).join(datadir::ETCD_MEMBERS);
    if !is_restored(data_dir) || !path.exists() {
        return Ok(None);
    }
    Ok(Some(crate::config::read_text(&path)?.lines().collect::<Vec<_>>().join(",")))
}

impl EtcdArgs {
    /// etcd ignores `--initial-cluster` once it has data, so the flag often lists only the members that existed when this one
    /// joined. With such flags, each copy of a migrated directory would form a cluster of its own. So etcd's members replace them.
    fn follow_migration(&mut self, data_dir: &Path) -> Result<(), ConfigError> {
        let Some(list) = load_members_of_etcd(data_dir)? else { return Ok(()) };
        let of_etcd = Self { initial_cluster: Some(list.clone()), ..Self::default() }.listed()?;
        let mut listed = self.listed()?;
        if !self.has_list() {
            listed.insert(self.name().to_owned(), self.own_peer_urls()?);
        }
        let was_in_etcd = |(name, urls): (&String, &String)| {
            of_etcd.get(name).is_some_and(|old| raft::address::overlap(old, urls))
        };
        let is_outdated = listed.len() < of_etcd.len() && listed.iter().all(was_in_etcd);
        if is_outdated && self.force_new_cluster != Some(true) {
            self.initial_cluster = Some(list.clone());
            self.initial_cluster_file = None;
            self.replaced_list = Some((restore_dir(data_dir).join(datadir::ETCD_MEMBERS), list));
        }
        Ok(())
    }

    /// Makes a node that was restored into `data_dir` form a cluster, with the members that the restore has named.
    pub(crate) fn follow_restore(&mut self, data_dir: &Path, heals: bool) -> Result<(), ConfigError> {
        if !is_restored(data_dir) {
            return Ok(());
        }
        self.initial_cluster_state = Some(ClusterState::New);
        let Some(members) = RestoredMembers::load(data_dir)? else { return self.follow_migration(data_dir) };
        let restore = NamedRestore {
            own_name: self.name().to_owned(),
            named: Self { initial_cluster: Some(members.initial_cluster.clone()), ..Self::default() }
                .listed()?,
            // A faulty list must not count as empty: this member would then probe nobody, and begin beside its old cluster.
            listed: self.listed()?,
            has_list_file: self.initial_cluster_file.is_some(),
            heals,
        };
        self.left_out = restore.left_out();
        match restore.founders() {
            Founders::JoinedByListed => {}
            Founders::OnlyItself => {
                // Its own flags know best how it is reached.
                if self.initial_advertise_peer_urls.is_none() {
                    let listed = restore.listed.get(&restore.own_name);
                    self.initial_advertise_peer_urls = listed.or(restore.named.values().next()).cloned();
                }
                self.initial_cluster = None;
                // A file of one name stays, because the supervisor must see whether it was half-written.
                if restore.listed.len() > 1 {
                    self.initial_cluster_file = None;
                }
            }
            Founders::Named { replace_list } => {
                self.name = Some(members.name);
                if replace_list {
                    self.initial_cluster = Some(members.initial_cluster.clone());
                }
                self.restored_list = Some((RestoredMembers::path(data_dir), members.initial_cluster));
            }
        }
        Ok(())
    }
}
