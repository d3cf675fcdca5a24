//! The options with which all members of a self-healing cluster get the same settings for a disaster. Each acts once.

use std::path::PathBuf;

use clap::Args;

use crate::config::units;

/// An empty value counts as none, because a template may set the variables in any case.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct StartArgs {
    /// With --self-healing: if all members are empty, member NAME restores this backup, and the others join it
    #[arg(long, env = "RAFTKV_RESTORE", value_parser = restore, value_name = "NAME:FILE")]
    restore: Option<Request<PathBuf>>,
    /// With --self-healing: member NAME recovers from a lost majority at its start, if it is still in the cluster with this id
    #[arg(long, env = "RAFTKV_RECOVER", value_parser = recover, value_name = "NAME:CLUSTER")]
    recover: Option<Request<u128>>,
    /// With --self-healing: form no empty cluster while --backup-dir has backups
    #[arg(long, env = "RAFTKV_GUARD_BACKUPS", value_parser = units::boolean, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    guard_backups: Option<bool>,
    /// The ids of clusters whose backups stop neither --guard-backups nor --restore
    #[arg(long, env = "RAFTKV_ABANDON", value_parser = clusters, value_name = "CLUSTER,..")]
    abandon: Option<Clusters>,
    /// With --self-healing: belong only to the cluster with this id or to one recovered from it, and never form a new one
    #[arg(long, env = "RAFTKV_CLUSTER_ID", value_parser = wanted, value_name = "CLUSTER")]
    cluster_id: Option<Wanted>,
    /// If authentication is disabled, give the user root the password in this file and enable it, before any client is served
    #[arg(long, env = "RAFTKV_ROOT_PASSWORD_FILE", value_name = "FILE")]
    pub(crate) root_password_file: Option<PathBuf>,
}

/// Something that one member is to do.
#[derive(Clone, Debug)]
pub(crate) struct ForMember<T> {
    pub(crate) name: String,
    pub(crate) value: T,
}

/// With these names, clap takes each for a single value.
type Request<T> = Option<ForMember<T>>;
type Clusters = Vec<u128>;
type Wanted = Option<u128>;

impl StartArgs {
    /// Takes the settings that these lack from `file`.
    pub(crate) fn or(self, file: Self) -> Self {
        Self {
            restore: unless_empty(self.restore).or(file.restore),
            recover: unless_empty(self.recover).or(file.recover),
            guard_backups: self.guard_backups.or(file.guard_backups),
            abandon: Some([self.abandon, file.abandon].into_iter().flatten().flatten().collect()),
            cluster_id: unless_empty(self.cluster_id).or(file.cluster_id),
            root_password_file: self.root_password_file.or(file.root_password_file),
        }
    }

    pub(crate) fn restore(&self) -> Option<&ForMember<PathBuf>> {
        self.restore.as_ref()?.as_ref()
    }

    pub(crate) fn recover(&self) -> Option<&ForMember<u128>> {
        self.recover.as_ref()?.as_ref()
    }

    pub(crate) fn cluster(&self) -> Option<u128> {
        self.cluster_id?
    }

    pub(crate) fn guards_backups(&self) -> bool {
        self.guard_backups == Some(true)
    }

    pub(crate) fn abandoned(&self) -> &[u128] {
        self.abandon.as_deref().unwrap_or_default()
    }
}

/// A flag or variable with an empty value counts as not given.
fn unless_empty<T>(given: Option<Option<T>>) -> Option<Option<T>> {
    given.filter(Option::is_some)
}

fn request<T>(text: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<Request<T>, String> {
    // A variable that is filled from a file ends with a line break.
    let text = text.trim();
    match text.split_once(':') {
        Some((name, value)) if !name.is_empty() && !value.is_empty() => {
            Ok(Some(ForMember { name: name.to_owned(), value: parse(value)? }))
        }
        None if text.is_empty() => Ok(None),
        _ => Err("it needs the name of a member, a colon and a value".to_owned()),
    }
}

fn restore(text: &str) -> Result<Request<PathBuf>, String> {
    request(text, |file| Ok(file.into()))
}

fn recover(text: &str) -> Result<Request<u128>, String> {
    request(text, cluster)
}

fn cluster(text: &str) -> Result<u128, String> {
    match u128::from_str_radix(text, 16) {
        Ok(id) if text.len() == 32 => Ok(id),
        _ => Err(format!("{text:?} is not the id of a cluster, which has 32 hexadecimal digits")),
    }
}

fn wanted(text: &str) -> Result<Wanted, String> {
    let text = text.trim();
    (!text.is_empty()).then(|| cluster(text)).transpose()
}

fn clusters(text: &str) -> Result<Clusters, String> {
    units::items(text).map(cluster).collect()
}
