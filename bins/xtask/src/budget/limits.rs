//! The file of limits, and the rules that compare counts with it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::counts::{Counts, Parts, parse_line};
use crate::shell::Result;
use crate::tier::Tier;

const HEADER: &str = "# The limits of `cargo xtask budget`, which CONTRIBUTING.md explains.\n\
    # Indented lines are not limits. They are the parts of a count when its limit was set, and show what has grown since.\n";

/// A new limit is set this many percent above its count. Any change of the product moves the number of simulated events a little.
const HEADROOM_PERCENT: u64 = 5;
/// A count that is further below its limit lowers the limit, so that the saving is kept.
const SLACK_PERCENT_MAX: u64 = 10;
/// This count grows as saved plans age, and `cargo sim mutants --refresh` takes it back to zero. So its limit does not follow it.
const RESEEDS: &str = "reseeded plan runs";

#[derive(Default)]
struct Limit {
    most: u64,
    parts: Parts,
}

/// The limits, by the tier and the name of their count.
pub(super) struct Limits(BTreeMap<(Tier, String), Limit>);

impl Limits {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut limits: Vec<((Tier, String), Limit)> = Vec::new();
        let mut tier = None;
        for line in text.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#')) {
            if line.starts_with('[') {
                let named =
                    [Tier::Quick, Tier::Ci, Tier::Full].into_iter().find(|tier| line == format!("[{tier}]"));
                tier = Some(named.ok_or_else(|| format!("there is no tier {line}"))?);
                continue;
            }
            let (name, number) = parse_line(line)?;
            if line.starts_with(char::is_whitespace) {
                let (_, limit) =
                    limits.last_mut().ok_or_else(|| format!("the part {name:?} follows no limit"))?;
                limit.parts.insert(name.to_owned(), number);
                continue;
            }
            let key = (tier.ok_or_else(|| format!("{name:?} is in no tier"))?, name.to_owned());
            if limits.iter().any(|(other, _)| *other == key) {
                return Err(format!("{name:?} has two limits in one tier").into());
            }
            limits.push((key, Limit { most: number, parts: Parts::new() }));
        }
        Ok(Self(limits.into_iter().collect()))
    }

    /// Everything that has a count or a limit, and can be judged. What lacks one of them has 0 there.
    fn names(&self, tier: Tier, counts: &Counts) -> BTreeSet<String> {
        let limited = self.0.keys().filter(|(of, _)| *of == tier).map(|(_, name)| name);
        let names = limited.chain(counts.by_name.keys());
        names.filter(|name| counts.unknown != Some(name.as_str())).cloned().collect()
    }

    pub(super) fn table(&self, tier: Tier, counts: &Counts) -> String {
        let row = |name: String| {
            let most = self.0.get(&(tier, name.clone())).map_or(0, |limit| limit.most);
            format!("{:>10} of {most:>10}  {tier}: {name}\n", counts.total(&name))
        };
        self.names(tier, counts).into_iter().map(row).collect()
    }

    pub(super) fn violations(&self, tier: Tier, counts: &Counts) -> Vec<String> {
        self.names(tier, counts).iter().filter_map(|name| self.violation(tier, name, counts)).collect()
    }

    fn violation(&self, tier: Tier, name: &str, counts: &Counts) -> Option<String> {
        let none = Limit::default();
        let Limit { most, parts } = self.0.get(&(tier, name.to_owned())).unwrap_or(&none);
        let total = counts.total(name);
        let above = format!("{tier}: {total} {name}, and the limit is {most}");
        if name == RESEEDS {
            (total > *most).then(|| format!("{above}; renew the plans with `cargo sim mutants --refresh`"))
        } else if total > *most {
            Some(above + &grown_most(parts, &counts.by_name[name]))
        } else if total * 100 < most.saturating_mul(100 - SLACK_PERCENT_MAX) {
            Some(format!("{tier}: only {total} {name}; if no check was lost, lower the limit of {most}"))
        } else {
            None
        }
    }

    /// Moves each limit that its count violates. The others stay, so that small additions use up their headroom.
    pub(super) fn adjust(&mut self, tier: Tier, counts: &Counts) {
        for name in self.names(tier, counts) {
            if name == RESEEDS || self.violation(tier, &name, counts).is_none() {
                continue;
            }
            let most = counts.total(&name) * (100 + HEADROOM_PERCENT) / 100;
            match counts.by_name.get(&name) {
                Some(parts) => self.0.insert((tier, name), Limit { most, parts: parts.clone() }),
                None => self.0.remove(&(tier, name)),
            };
        }
    }
}

/// The end of a message that names the part with the largest growth, if one has grown.
fn grown_most(before: &Parts, now: &Parts) -> String {
    let growths = now
        .iter()
        .map(|(part, number)| (number.saturating_sub(before.get(part).copied().unwrap_or(0)), part));
    match growths.max() {
        Some((growth @ 1.., part)) if !before.is_empty() => format!("; {part} has grown most, by {growth}"),
        _ => String::new(),
    }
}

impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HEADER)?;
        let mut previous = None;
        for ((tier, name), Limit { most, parts }) in &self.0 {
            if previous.replace(tier) != Some(tier) {
                writeln!(f, "\n[{tier}]")?;
            }
            writeln!(f, "{name} = {most}")?;
            // The name of a count of cases already says where they are.
            if parts.len() > 1 && !name.starts_with("cases in ") {
                parts.iter().try_for_each(|(part, number)| writeln!(f, "    {part} = {number}"))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "[ci]\nfunctions = 100\n    kv = 60\n    raft = 35\nreseeded plan runs = 50\n";

    fn functions(kv: u64, raft: u64) -> Counts {
        let mut counts = Counts::default();
        counts.add("functions", "kv", kv);
        counts.add("functions", "raft", raft);
        counts
    }

    fn violations(counts: &Counts) -> String {
        Limits::parse(TEXT).unwrap().violations(Tier::Ci, counts).join("\n")
    }

    #[test]
    fn a_count_must_be_in_the_last_tenth_below_its_limit() {
        assert_eq!(violations(&functions(10, 90)), "", "a saving pays for growth");
        assert_eq!(violations(&functions(60, 30)), "");
        assert_eq!(
            violations(&functions(61, 40)),
            "ci: 101 functions, and the limit is 100; raft has grown most, by 5"
        );
        assert!(violations(&functions(60, 29)).contains("lower the limit"));
        assert!(violations(&Counts::default()).contains("only 0 functions"));
    }

    #[test]
    fn writing_sets_new_limits_but_never_excuses_stale_plans() {
        let mut counts = functions(60, 40);
        counts.add("cases", "test", 200);
        counts.add(RESEEDS, "bug-plans", 51);
        assert!(violations(&counts).contains("200 cases, and the limit is 0"));
        let mut limits = Limits::parse(TEXT).unwrap();
        limits.adjust(Tier::Ci, &counts);
        assert_eq!(
            limits.to_string(),
            format!("{HEADER}\n{}", TEXT.replace("[ci]\n", "[ci]\ncases = 210\n"))
        );
        assert!(limits.violations(Tier::Ci, &counts).concat().contains("--refresh"));
    }

    #[test]
    fn the_limit_of_an_unknown_count_is_neither_judged_nor_moved() {
        let counts = Counts { unknown: Some("functions"), ..functions(600, 400) };
        assert_eq!(violations(&counts), "");
        let mut limits = Limits::parse(TEXT).unwrap();
        limits.adjust(Tier::Ci, &counts);
        assert_eq!(limits.to_string(), format!("{HEADER}\n{TEXT}"));
    }

    #[test]
    fn a_malformed_file_is_refused() {
        for text in ["a = 1", "[fast]", "[ci]\na = many", "[ci]\n  part = 1", "[ci]\na = 1\na = 2"] {
            assert!(Limits::parse(text).is_err(), "{text}");
        }
    }
}
