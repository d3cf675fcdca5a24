//! The settings of scheduled backups.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde::{Deserialize, Deserializer};

use super::units::{self, in_file};

const INTERVAL: Duration = Duration::from_secs(3600);
const KEEP: usize = 24;

/// The settings as flags, or as the file has them.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct BackupArgs {
    /// Save backups into this directory; members may share one
    #[arg(long, value_name = "DIR")]
    pub(super) backup_dir: Option<PathBuf>,
    /// The time between two backups [default: 1h]
    #[arg(long, value_parser = interval, value_name = "TIME")]
    pub(super) backup_interval: Option<Duration>,
    /// How many backups of this cluster to keep [default: 24]
    #[arg(long, value_parser = units::count::<usize>, value_name = "N")]
    pub(super) backup_keep: Option<usize>,
}

/// Valid settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BackupSchedule {
    pub(crate) dir: PathBuf,
    pub(crate) interval: Duration,
    pub(crate) keep: usize,
}

fn interval(text: &str) -> Result<Duration, String> {
    // A plain number means hours in etcd's flags, and seconds in others.
    if units::count::<u64>(text).is_ok() {
        return Err(format!("{text:?} needs a unit, as in 30m or 1h"));
    }
    let interval = units::duration(text, Duration::ZERO)?;
    if interval < units::SECOND { Err("it must be at least 1s".to_owned()) } else { Ok(interval) }
}

pub(super) fn interval_in_file<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Duration>, D::Error> {
    let value = toml::Value::deserialize(value)?;
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    interval(&text).map(Some).map_err(serde::de::Error::custom)
}

pub(super) fn keep_in_file<'de, D: Deserializer<'de>>(value: D) -> Result<Option<usize>, D::Error> {
    in_file::count(value).map(Some)
}

impl BackupArgs {
    /// Takes the settings that these lack from `file`.
    pub(crate) fn or(self, file: Self) -> Self {
        Self {
            backup_dir: self.backup_dir.or(file.backup_dir),
            backup_interval: self.backup_interval.or(file.backup_interval),
            backup_keep: self.backup_keep.or(file.backup_keep),
        }
    }

    /// The schedule from these flags and from the file, if there is one.
    pub(super) fn schedule(self, file: Self) -> Result<Option<BackupSchedule>, String> {
        let Self { backup_dir, backup_interval: interval, backup_keep: keep } = self.or(file);
        match backup_dir {
            _ if keep == Some(0) => Err("backup_keep (--backup-keep) must be at least 1".to_owned()),
            Some(dir) if dir.as_os_str().is_empty() => Err("backup_dir is empty".to_owned()),
            Some(dir) => Ok(Some(BackupSchedule {
                dir,
                interval: interval.unwrap_or(INTERVAL),
                keep: keep.unwrap_or(KEEP),
            })),
            None if interval.is_none() && keep.is_none() => Ok(None),
            None => {
                Err("an interval or a number of backups is set, but no backup_dir (--backup-dir)".to_owned())
            }
        }
    }
}
