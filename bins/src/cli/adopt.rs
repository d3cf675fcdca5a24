//! Arguments of `raftkv adopt`, and those with which it and `raftkv migrate` find etcd's settings.

use std::path::PathBuf;

use clap::Args;

use super::OfflineArgs;

/// Where etcd's settings are.
#[derive(Clone, Debug, Default, Args)]
#[group(id = "origin", multiple = false)]
pub(crate) struct EtcdOriginArgs {
    /// The process of etcd
    #[arg(long, value_name = "ID")]
    pub(crate) pid: Option<u32>,
    /// etcd's unit of systemd, or the file with it
    #[arg(long, value_name = "NAME|FILE")]
    pub(crate) unit: Option<String>,
    /// The manifest of etcd's static pod, such as /etc/kubernetes/manifests/etcd.yaml
    #[arg(long, value_name = "FILE")]
    pub(crate) manifest: Option<PathBuf>,
}

impl EtcdOriginArgs {
    pub(crate) const fn is_given(&self) -> bool {
        self.pid.is_some() || self.unit.is_some() || self.manifest.is_some()
    }
}

/// Run it on each machine of etcd, one after the other. Without --pid, --unit or --manifest, it takes the only etcd that runs here.
/// Exit code 1 means that something cannot be carried over, or that the check has failed.
#[derive(Debug, Args)]
pub(crate) struct AdoptArgs {
    #[command(flatten)]
    pub(crate) offline: OfflineArgs,
    #[command(flatten)]
    pub(crate) origin: EtcdOriginArgs,
    /// The directory that gets raftkv's settings, the edit for etcd, and the steps
    #[arg(long, default_value = "./raftkv-adopt", value_name = "DIR")]
    pub(crate) out: PathBuf,
    /// Check this machine after its steps, with the settings in --out
    #[arg(long, conflicts_with = "origin")]
    pub(crate) check: bool,
    /// The data directory that raftkv gets
    #[arg(long, default_value = "/var/lib/raftkv", value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// etcd's port for clients moves up by this much, and raftkv's own ports are twice as far above etcd's. Give each machine the same
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u16).range(1..=30_000), value_name = "PORTS")]
    pub(crate) port_offset: u16,
    /// The authority that has signed etcd's certificate [default: etcd's --trusted-ca-file]
    #[arg(long, value_name = "FILE")]
    pub(crate) source_cacert: Option<PathBuf>,
    /// The certificate to show to etcd [default: one of etcd's own]
    #[arg(long, value_name = "FILE", requires = "source_key")]
    pub(crate) source_cert: Option<PathBuf>,
    /// The key of that certificate
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    pub(crate) source_key: Option<PathBuf>,
    /// A user of etcd with the role `root`
    #[arg(long, value_name = "NAME", requires = "source_password_file")]
    pub(crate) source_user: Option<String>,
    /// The file with that user's password
    #[arg(long, value_name = "FILE", requires = "source_user")]
    pub(crate) source_password_file: Option<PathBuf>,
}
