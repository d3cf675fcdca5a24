//! One simulated file: its current content, its durable content, and all versions in between.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::draw::Draw;
use super::loss_pattern::LossPattern;

/// The unit that a disk writes completely or not at all.
pub(crate) const SECTOR_BYTES: u64 = 512;

/// How many zeros [`FileState::trim`] leaves, so that a little can be written without making the file longer.
const TRIMMED_BYTES: u64 = 2 * SECTOR_BYTES;

type Sector = Arc<[u8; SECTOR_BYTES as usize]>;
/// Sectors by number. Missing sectors contain zeros. Images share the sectors until they are written.
type Sectors = Arc<BTreeMap<u64, Sector>>;

/// A file's content.
///
/// Invariant: the sectors of `cached` and `durable` contain only zeros after `len` or `durable_len`.
#[derive(Clone, Debug, Default)]
pub(super) struct FileState {
    /// The content that programs read: the page cache.
    cached: Sectors,
    len: u64,
    /// The content that is certain to survive a power loss.
    durable: Sectors,
    durable_len: u64,
    /// All versions of each sector since the last sync, each with the number of the disk call that wrote it. `None` is
    /// a sector of zeros.
    dirty: BTreeMap<u64, Vec<(u64, Option<Sector>)>>,
    /// All lengths since the last sync, each with the number of the disk call that set it.
    lens: Vec<(u64, u64)>,
    /// The sectors that cannot be read until they are written, and whether that also ends when the disk is healed.
    pub(super) unreadable: BTreeMap<u64, bool>,
}

impl FileState {
    pub(super) const fn len(&self) -> u64 {
        self.len
    }

    /// The oldest call with an unsynced change.
    pub(super) fn oldest_unsynced(&self) -> Option<u64> {
        let sectors = self.dirty.values().filter_map(|versions| versions.first()).map(|(call, _)| *call);
        sectors.chain(self.lens.first().map(|(call, _)| *call)).min()
    }

    /// Whether a read of these bytes fails.
    pub(super) fn is_unreadable(&self, offset: u64, bytes: usize) -> bool {
        let end = self.len.min(offset + bytes as u64);
        offset < end
            && self.unreadable.range(offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES)).next().is_some()
    }

    pub(super) fn read(&self, buf: &mut [u8], offset: u64) -> usize {
        let n = self.len.saturating_sub(offset).min(buf.len() as u64);
        let buf = &mut buf[..n as usize];
        let end = offset + n;
        let mut filled = 0;
        for (number, sector) in self.cached.range(offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES)) {
            let start = number * SECTOR_BYTES;
            let (from, to) = (start.max(offset), (start + SECTOR_BYTES).min(end));
            let (at, after) = ((from - offset) as usize, (to - offset) as usize);
            buf[filled..at].fill(0);
            buf[at..after].copy_from_slice(&sector[(from - start) as usize..(to - start) as usize]);
            filled = after;
        }
        buf[filled..].fill(0);
        n as usize
    }

    /// An empty write has no effect: the file does not grow to `offset`.
    pub(super) fn write(&mut self, data: &[u8], offset: u64, call: u64) {
        if data.is_empty() {
            return;
        }
        let end = offset + data.len() as u64;
        self.grow(end, call);
        let cached = Arc::make_mut(&mut self.cached);
        for number in offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
            let start = number * SECTOR_BYTES;
            let (from, to) = (start.max(offset), (start + SECTOR_BYTES).min(end));
            let mut sector = cached.get(&number).map_or([0; SECTOR_BYTES as usize], |sector| **sector);
            sector[(from - start) as usize..(to - start) as usize]
                .copy_from_slice(&data[(from - offset) as usize..(to - offset) as usize]);
            let sector = Arc::new(sector);
            cached.insert(number, Arc::clone(&sector));
            self.unreadable.remove(&number);
            self.dirty.entry(number).or_default().push((call, Some(sector)));
        }
    }

    /// Extends the file with zeros to at least `len` bytes.
    pub(super) fn grow(&mut self, len: u64, call: u64) {
        if len > self.len {
            self.len = len;
            self.lens.push((call, len));
        }
    }

    pub(super) fn set_len(&mut self, len: u64, call: u64) {
        if len >= self.len {
            return self.grow(len, call);
        }
        for (number, sector) in cut(&mut self.cached, len) {
            self.dirty.entry(number).or_default().push((call, sector));
        }
        self.unreadable.split_off(&len.div_ceil(SECTOR_BYTES));
        self.len = len;
        self.lens.push((call, len));
    }

    /// Cuts off most zeros at the end, as if they had not been preallocated.
    pub(super) fn trim(&mut self) {
        let used = self.cached.last_key_value().map_or(0, |(number, _)| (number + 1) * SECTOR_BYTES);
        // Whole pages, so that the trailer of a log segment stays on the last one.
        self.len = self.len.min((used + TRIMMED_BYTES).next_multiple_of(4096));
    }

    pub(super) fn sync(&mut self) {
        self.make_durable(&LossPattern::Kept, &mut Draw::new(0));
    }

    /// Simulates a failed sync: some changes become durable, and the others are marked clean although they are not.
    /// They can still be read, but no later sync writes them.
    pub(super) fn fail_sync(&mut self, draw: &mut Draw) {
        let percent = [0, 50][draw.below(2) as usize];
        self.make_durable(&LossPattern::Scattered(percent), draw);
    }

    /// Makes the unsynced changes that `pattern` chooses durable. The others are lost at the next power loss.
    fn make_durable(&mut self, pattern: &LossPattern, draw: &mut Draw) {
        if !self.dirty.is_empty() {
            let durable = Arc::make_mut(&mut self.durable);
            for (number, versions) in std::mem::take(&mut self.dirty) {
                match pattern.choose(draw, &versions) {
                    Some(Some(sector)) => drop(durable.insert(number, Arc::clone(sector))),
                    Some(None) => drop(durable.remove(&number)),
                    None => {}
                }
            }
        }
        let lens = std::mem::take(&mut self.lens);
        if let Some(len) = pattern.choose(draw, &lens) {
            self.durable_len = *len;
        }
        cut(&mut self.durable, self.durable_len);
    }

    pub(super) fn after_power_loss(&self, pattern: &LossPattern, draw: &mut Draw) -> Self {
        let mut file = self.clone();
        file.make_durable(pattern, draw);
        file.cached = Arc::clone(&file.durable);
        file.len = file.durable_len;
        file
    }

    /// Shortens the file silently, in the page cache and on the disk.
    pub(super) fn lose_end(&mut self, len: u64) {
        self.sync();
        self.set_len(len, 0);
        self.sync();
    }

    /// Damages the file silently, in the page cache and on the disk.
    pub(super) fn damage(&mut self, data: &[u8], offset: u64) {
        let mut whole = self.clone();
        whole.write(data, offset, 0);
        let touched = std::mem::take(&mut whole.dirty);
        for (number, versions) in touched {
            let Some((0, Some(sector))) = versions.into_iter().next_back() else { continue };
            Arc::make_mut(&mut self.cached).insert(number, Arc::clone(&sector));
            Arc::make_mut(&mut self.durable).insert(number, sector);
            self.dirty.remove(&number);
        }
    }
}

/// Removes everything after `len`. Returns the sectors that changed, with their new content.
fn cut(sectors: &mut Sectors, len: u64) -> Vec<(u64, Option<Sector>)> {
    let whole = len.div_ceil(SECTOR_BYTES);
    let partial = (!len.is_multiple_of(SECTOR_BYTES)).then_some(len / SECTOR_BYTES);
    let removed: Vec<u64> = sectors.range(whole..).map(|(number, _)| *number).collect();
    let mut changed = Vec::new();
    if !removed.is_empty() {
        let sectors = Arc::make_mut(sectors);
        for number in removed {
            sectors.remove(&number);
            changed.push((number, None));
        }
    }
    let kept = (len % SECTOR_BYTES) as usize;
    if let Some(number) = partial
        && let Some(sector) = sectors.get(&number)
        && sector[kept..].iter().any(|byte| *byte != 0)
    {
        let mut sector = **sector;
        sector[kept..].fill(0);
        let sector = Arc::new(sector);
        Arc::make_mut(sectors).insert(number, Arc::clone(&sector));
        changed.push((number, Some(sector)));
    }
    changed
}
