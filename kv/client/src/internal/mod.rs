//! What only the other crates of raftkv need. It is not offered to other programs, and can change in any release.

pub mod change_check;
pub mod cluster_health;
pub mod health;

use crate::wire::FrameStream;

/// Adds a part of an encoded frame to the output. No other frame may be added before its last part.
pub fn push_part(frames: &mut FrameStream, part: &[u8]) {
    frames.output.extend_from_slice(part);
}
