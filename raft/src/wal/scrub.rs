//! Verifies older segments in the background.
//!
//! A running node serves entries from memory, and reads most of its log only after a crash. Damage would be found
//! only then, perhaps on many members at once. So the checksums of all segments that are no longer appended to are
//! verified again and again, a little at a time.
//!
//! If there is damage, the call fails and the node stops. Its next start removes the damaged part, and gets
//! missing entries from other members (`recovery`). Rewriting the segment from memory would avoid the stop. But a disk that has
//! just lost data should not get this node's only other copy, and a single way to repair is easier to get right.
//!
//! The operating system may answer from its page cache. Damage on the disk is then found only after the page has left
//! the cache.

use std::path::{Path, PathBuf};

use crate::disk::{File, OpenMode, read_despite_damage};

use super::WalError;
use super::error::Context;
use super::folder::{Folder, Segment, read_configuration};
use super::format::{HEADER_BYTES, Header, Salt};
use super::walk::{Place, Walk, decayed};

/// The progress of the background check.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    at: Option<(PathBuf, Place)>,
    /// The segment that was verified last.
    done: Option<PathBuf>,
    /// How many times all segments were verified.
    pub(super) passes: u64,
}

impl Scrub {
    /// Verifies about `bytes_max` more bytes of `sealed`, the segments that are no longer appended to, oldest first.
    pub(super) fn step<'a>(
        &mut self,
        folder: &Folder,
        sealed: impl Iterator<Item = &'a Segment> + Clone,
        bytes_max: u64,
    ) -> Result<(), WalError> {
        let here = self.at.take().and_then(|(path, place)| {
            let segment = sealed.clone().find(|segment| segment.path == path)?;
            Some((segment, place))
        });
        let (segment, place) = match here {
            Some(here) => here,
            None => {
                let next = sealed.clone().find(|segment| Some(&segment.path) > self.done.as_ref());
                let Some(segment) = next else {
                    self.done = None;
                    self.passes += u64::from(sealed.clone().next().is_some());
                    return Ok(());
                };
                (segment, Place::first_in(segment))
            }
        };
        let path: &Path = &segment.path;
        let file = folder.disk.open(path, OpenMode::Read).during("open", path)?;
        if place.offset == segment.records_at {
            check_beginning(file.as_ref(), segment)?;
        }
        let place = check_records(file.as_ref(), segment, place, bytes_max)?;
        if place.last.index < segment.last.index {
            self.at = Some((segment.path.clone(), place));
        } else {
            self.done = Some(segment.path.clone());
        }
        Ok(())
    }
}

/// Verifies the header and the configuration.
fn check_beginning(file: &dyn File, segment: &Segment) -> Result<(), WalError> {
    let mut bytes = vec![0; HEADER_BYTES as usize];
    let len = read_despite_damage(file, &mut bytes, 0).during("read", &segment.path)?.bytes;
    bytes.truncate(len);
    match Header::decode(&bytes) {
        Ok((header, crc)) if Salt::of(&header, crc) == segment.salt => {
            let configuration = read_configuration(file, &segment.path, &header)?;
            configuration.map(drop).map_err(|reason| decayed(segment, HEADER_BYTES, reason))
        }
        Ok(_) => Err(decayed(segment, 0, "the header is not the one that was written".to_owned())),
        Err(fault) => Err(decayed(segment, 0, format!("the header is damaged ({fault:?})"))),
    }
}

/// Verifies about `bytes_max` of records, starting at `place`, up to the segment's last entry. Returns how far it got.
fn check_records(
    file: &dyn File,
    segment: &Segment,
    place: Place,
    bytes_max: u64,
) -> Result<Place, WalError> {
    let until = place.offset.saturating_add(bytes_max);
    let mut walk = Walk::new(file, (segment, segment.bytes), place, bytes_max, Vec::new());
    while walk.place().last.index < segment.last.index && walk.place().offset < until {
        if walk.next()?.is_none() {
            let reason = format!("it ends before entry {}", segment.last);
            return Err(decayed(segment, walk.place().offset, reason));
        }
    }
    let Place { offset, last, .. } = walk.place();
    if last.index == segment.last.index && last != segment.last {
        return Err(decayed(segment, offset, format!("it ends with {last}, not {}", segment.last)));
    }
    Ok(walk.place())
}
