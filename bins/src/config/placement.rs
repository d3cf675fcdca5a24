//! Where a member is, and whether it is wanted as the leader.

use std::collections::BTreeMap;

use clap::Args;
use raft::core::DEFAULT_PRIORITY;
use serde::{Deserialize, Deserializer};

use super::units::{self, in_file};

const ZONE_BYTES_MAX: usize = 63;

/// An empty value counts as none, because a template may set the variables in any case.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct PlacementArgs {
    /// The zone of this member, such as its site or rack. `raftkv status` says whether the cluster survives the loss of each
    #[arg(long, env = "RAFTKV_ZONE", value_parser = zone, value_name = "NAME")]
    pub(super) zone: Option<String>,
    /// From 0 to 255: the healthy voter with the highest leads, and one with 0 only if no other can. With ZONE=N,.. this member takes that of
    /// its zone, so all can have the same value [default: 1]
    #[arg(long, env = "RAFTKV_LEADER_PRIORITY", value_parser = priority, value_name = "N")]
    pub(super) leader_priority: Option<Priority>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    Own(u8),
    /// Empty if the value is.
    ByZone(BTreeMap<String, u8>),
}

/// The settings in force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Placement {
    pub(crate) zone: Option<String>,
    pub(crate) priority: u8,
    /// Whether priorities are given by zone, and this member has no zone or is in another one.
    lacks_zone: bool,
}

impl Placement {
    pub(crate) fn warn(&self) {
        if self.lacks_zone {
            tracing::warn!(
                "--leader-priority names zones, but this member has no --zone among them, so its priority is 1"
            );
        }
    }
}

impl PlacementArgs {
    /// These, or else the `others`.
    pub(crate) fn or(self, others: Self) -> Self {
        let is_set = |priority: &Priority| *priority != Priority::ByZone(BTreeMap::new());
        Self {
            zone: self.zone.filter(|zone| !zone.is_empty()).or(others.zone),
            leader_priority: self.leader_priority.filter(is_set).or(others.leader_priority),
        }
    }

    pub(super) fn resolve(self) -> Placement {
        let Self { zone, leader_priority } = self.or(Self::default());
        let is_by_zone = matches!(leader_priority, Some(Priority::ByZone(_)));
        let priority = leader_priority.and_then(|priority| match priority {
            Priority::Own(own) => Some(own),
            Priority::ByZone(all) => all.get(zone.as_ref()?).copied(),
        });
        Placement {
            zone,
            priority: priority.unwrap_or(DEFAULT_PRIORITY),
            lacks_zone: is_by_zone && priority.is_none(),
        }
    }
}

fn zone(text: &str) -> Result<String, String> {
    let text = text.trim();
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-_./".contains(character);
    if text.len() > ZONE_BYTES_MAX || !text.chars().all(is_allowed) {
        return Err(format!(
            "{text:?} is no zone, which has up to {ZONE_BYTES_MAX} letters, digits and the signs -_./"
        ));
    }
    Ok(text.to_owned())
}

fn priority(text: &str) -> Result<Priority, String> {
    let number = |text: &str| {
        units::count(text.trim())
            .map_err(|_| format!("{text:?} is no leader priority, which is from 0 to 255"))
    };
    if !text.is_empty() && !text.contains('=') {
        return number(text).map(Priority::Own);
    }
    let mut all = BTreeMap::new();
    for item in units::items(text) {
        let pair = item.split_once('=').filter(|(name, _)| !name.is_empty());
        let (name, value) = pair.ok_or_else(|| format!("{item:?} is not ZONE=N"))?;
        if all.insert(zone(name)?, number(value)?).is_some() {
            return Err(format!("the zone {name} has two priorities"));
        }
    }
    Ok(Priority::ByZone(all))
}

pub(super) fn zone_in_file<'de, D: Deserializer<'de>>(value: D) -> Result<Option<String>, D::Error> {
    zone(&String::deserialize(value)?).map(Some).map_err(serde::de::Error::custom)
}

pub(super) fn priority_in_file<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Priority>, D::Error> {
    in_file::read(value, priority).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(own: &str, priorities: &str) -> Result<(u8, bool), String> {
        let args = PlacementArgs { zone: Some(zone(own)?), leader_priority: Some(priority(priorities)?) };
        let placement = args.resolve();
        Ok((placement.priority, placement.lacks_zone))
    }

    #[test]
    fn a_member_takes_its_own_priority_or_that_of_its_zone() {
        assert_eq!(resolved("", ""), Ok((1, false)));
        assert_eq!(resolved("", "0"), Ok((0, false)));
        assert_eq!(resolved("b", "a=2, b=0"), Ok((0, false)));
        assert_eq!(resolved("a ", "a = 3 , b = 0,"), Ok((3, false)));
        assert_eq!(resolved("c", "a=2,b=0"), Ok((1, true)));
        assert_eq!(resolved("", "a=2"), Ok((1, true)));
        for (own, priorities, why) in [
            ("a b", "1", "is no zone"),
            ("a", "256", "from 0 to 255"),
            ("a", "a=-1", "from 0 to 255"),
            ("a", "a=1,2", "is not ZONE=N"),
            ("a", "=1", "is not ZONE=N"),
            ("a", "a=1,a=2", "two priorities"),
        ] {
            assert!(resolved(own, priorities).unwrap_err().contains(why), "{own} {priorities}");
        }
    }
}
