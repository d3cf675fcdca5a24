//! Arguments of `raftkv undo`.

use std::path::PathBuf;

use clap::Args;
use jiff::{Timestamp, ZonedDateTime, civil};

use crate::config::units;

#[derive(Debug, Args)]
#[command(args_override_self = true)]
pub(crate) struct UndoArgs {
    /// Put back all keys that begin with this; '' means all keys
    #[arg(long)]
    pub(crate) prefix: String,
    /// A revision, or a time: '10m ago', 14:05, '2030-01-31 14:05:30' (local time) or 2030-01-31T14:05:30Z
    #[arg(long, value_name = "REVISION|TIME", value_parser = moment, required_unless_present = "from")]
    pub(crate) to: Option<Moment>,
    /// Take the keys from this backup instead of the cluster's history; without --to, its newest state
    #[arg(long, value_name = "BACKUP")]
    pub(crate) from: Option<PathBuf>,
    /// Leave alone the keys that have changed after this revision, such as that of an earlier plan [default: the newest]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) as_of: Option<u64>,
    /// Make the changes without asking
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Only show the changes
    #[arg(long, conflicts_with = "yes")]
    pub(crate) dry_run: bool,
}

/// A point in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Moment {
    Revision(u64),
    UnixMs(u64),
    /// A time that was given by its age. The same words mean a later time at each call.
    Ago {
        unix_ms: u64,
    },
}

fn moment(text: &str) -> Result<Moment, String> {
    moment_before(text.trim(), &ZonedDateTime::now())
}

fn moment_before(text: &str, now: &ZonedDateTime) -> Result<Moment, String> {
    match units::count(text) {
        Ok(0) => return Err("revisions begin at 1".to_owned()),
        Ok(revision) => return Ok(Moment::Revision(revision)),
        Err(_) => {}
    }
    let local =
        |time: civil::DateTime| time.to_zoned_datetime(now.time_zone().clone()).map(|it| it.timestamp());
    let time = match text.to_lowercase().strip_suffix("ago") {
        Some(age) => now.timestamp().checked_sub(units::duration(age.trim(), units::SECOND)?),
        None => (text.parse::<Timestamp>())
            .or_else(|_| text.parse().and_then(local))
            .or_else(|_| text.parse().and_then(|time| local(now.date().to_datetime(time)))),
    };
    let time = time.map_err(|_| "neither a revision nor a time such as '10m ago' or '2030-01-31 14:05'")?;
    if time > now.timestamp() {
        return Err(format!("{time} is in the future; it is {:.0} now", now.timestamp()));
    }
    let unix_ms = u64::try_from(time.as_millisecond()).unwrap_or(0);
    Ok(if text.to_lowercase().ends_with("ago") { Moment::Ago { unix_ms } } else { Moment::UnixMs(unix_ms) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_and_times_are_read_as_people_write_them() {
        let now: ZonedDateTime = "1970-01-01T13:00+02:00[+02:00]".parse().unwrap();
        let unix_ms = 10 * 3_600_000;
        for text in ["12:00", "1970-01-01 12:00", "1970-01-01T10:00:00Z"] {
            assert_eq!(moment_before(text, &now), Ok(Moment::UnixMs(unix_ms)), "{text}");
        }
        for text in ["1h ago", "60 min AGO"] {
            assert_eq!(moment_before(text, &now), Ok(Moment::Ago { unix_ms }), "{text}");
        }
        assert_eq!(moment_before("1200", &now), Ok(Moment::Revision(1200)));
        for (text, cause) in
            [("0", "begin at 1"), ("14:00", "future"), ("noon", "neither"), ("x ago", "not a time")]
        {
            assert!(moment_before(text, &now).unwrap_err().contains(cause), "{text}");
        }
    }
}
