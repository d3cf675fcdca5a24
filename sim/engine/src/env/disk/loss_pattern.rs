//! Decides which unsynced changes survive a power loss.

use super::draw::Draw;

/// How one power loss treats unsynced changes. It is drawn once per image, because each kind finds bugs that a mixture
/// would rarely show.
#[derive(Clone, Debug)]
pub(super) enum LossPattern {
    /// No unsynced change survives.
    Lost,
    /// All unsynced changes survive, as after a crash of the process alone.
    Kept,
    /// The changes up to this call survive: the disk wrote in order.
    InOrder(u64),
    /// Each change survives with this probability in percent: the disk wrote in any order.
    Scattered(u64),
}

impl LossPattern {
    /// Draws one for a disk with `calls` mutating calls so far, of which `oldest` is the oldest unsynced one.
    pub(super) fn draw(draw: &mut Draw, oldest: u64, calls: u64) -> Self {
        match draw.below(8) {
            0 => Self::Lost,
            1 => Self::Kept,
            2 | 3 => Self::InOrder(oldest + draw.below(calls.saturating_sub(oldest) + 1)),
            _ => Self::Scattered([10, 50, 50, 90][draw.below(4) as usize]),
        }
    }

    /// Whether a change survives that was made by this call and that no later change replaces.
    pub(super) fn keeps(&self, draw: &mut Draw, call: u64) -> bool {
        match self {
            Self::Lost => false,
            Self::Kept => true,
            Self::InOrder(last) => call <= *last,
            Self::Scattered(percent) => draw.chance(*percent),
        }
    }

    /// Chooses the surviving version from several versions with their calls, oldest first. `None` means that the last
    /// durable version remains.
    pub(super) fn choose<'v, T>(&self, draw: &mut Draw, versions: &'v [(u64, T)]) -> Option<&'v T> {
        let survivor = match self {
            Self::Lost => None,
            Self::Kept => versions.last(),
            Self::InOrder(last) => versions.iter().rev().find(|(call, _)| call <= last),
            Self::Scattered(percent) if draw.chance(*percent) => {
                versions.get(draw.below(versions.len().max(1) as u64) as usize)
            }
            Self::Scattered(_) => None,
        };
        survivor.map(|(_, version)| version)
    }
}
