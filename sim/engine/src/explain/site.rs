//! Where a rule about the store, a watch or a lease was broken.
//!
//! A site is a line at the end of the failure's message, such as `on n3 at 1.250000000 s, revision 57, key "k1"`.
//! [`Why`](super::why::Why) reads it from there, and shows what that node did with its store.

use std::fmt;

use crate::report::Failure;

const SECOND: u64 = 1_000_000_000;
const EVERYWHERE: &str = "all nodes";

/// The node, time, revision, lease and key of a failure, as far as its rule knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Site {
    pub(super) node: Option<u8>,
    pub(super) at_ns: Option<u64>,
    pub(super) revision: Option<u64>,
    pub(super) lease: Option<u64>,
    key: Option<String>,
}

impl Site {
    /// The node that gave the wrong answer, or has the wrong state.
    pub fn on(node: impl Into<Option<u8>>) -> Self {
        Self { node: node.into(), ..Self::default() }
    }

    /// For a history that is wrong in the same way on all nodes.
    pub fn everywhere() -> Self {
        Self::default()
    }

    /// When the node answered, for a rule that is checked later.
    pub fn time(self, at_ns: u64) -> Self {
        Self { at_ns: Some(at_ns), ..self }
    }

    pub fn revision(self, revision: u64) -> Self {
        Self { revision: Some(revision), ..self }
    }

    pub fn lease(self, lease: u64) -> Self {
        Self { lease: Some(lease), ..self }
    }

    pub fn key(self, key: impl AsRef<[u8]>) -> Self {
        Self { key: Some(key.as_ref().escape_ascii().to_string()), ..self }
    }

    /// The sites that a failure names.
    pub fn all_of(failure: &Failure) -> Vec<Self> {
        failure.detail.lines().skip(1).filter_map(|line| Self::parse(line.trim_start())).collect()
    }

    fn parse(line: &str) -> Option<Self> {
        let (line, key) = match line.split_once(", key \"") {
            Some((line, key)) => (line, Some(key.strip_suffix('"')?.to_owned())),
            None => (line, None),
        };
        let mut parts = line.strip_prefix("on ")?.split(", ");
        let place = parts.next()?;
        let (node, time) = place.split_once(" at ").map_or((place, None), |(node, time)| (node, Some(time)));
        let node = if node == EVERYWHERE { None } else { Some(node.strip_prefix('n')?.parse().ok()?) };
        let at_ns = time.and_then(|time| time.strip_suffix(" s")?.replace('.', "").parse().ok());
        let number = |name: &str, radix| {
            parts.clone().find_map(|part| u64::from_str_radix(part.strip_prefix(name)?, radix).ok())
        };
        Some(Self { node, at_ns, revision: number("revision ", 10), lease: number("lease ", 16), key })
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            Some(node) => write!(f, "on n{node}")?,
            None => write!(f, "on {EVERYWHERE}")?,
        }
        if let Some(at_ns) = self.at_ns {
            write!(f, " at {}.{:09} s", at_ns / SECOND, at_ns % SECOND)?;
        }
        if let Some(revision) = self.revision {
            write!(f, ", revision {revision}")?;
        }
        if let Some(lease) = self.lease {
            write!(f, ", lease {lease:x}")?;
        }
        self.key.as_ref().map_or(Ok(()), |key| write!(f, ", key \"{key}\""))
    }
}

impl Failure {
    /// The node at fault, if a site or a witness names it.
    #[cfg(madsim)]
    pub(crate) fn node(&self) -> Option<u8> {
        let witness = self.witnesses.iter().find_map(|witness| match witness {
            crate::report::Witness::Node { node } => Some(*node),
            _ => None,
        });
        Site::all_of(self).iter().find_map(|site| site.node).or(witness)
    }

    /// Adds a site to the message. A failure can have several.
    #[expect(clippy::needless_pass_by_value, reason = "callers build it in place")]
    pub fn at(mut self, site: Site) -> Self {
        self.detail = format!("{}\n  {site}", self.detail);
        self
    }
}
