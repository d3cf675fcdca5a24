//! What only the other crates of raftkv need. It is not offered to other programs, and can change in any release.

pub use crate::database::migrate::{EtcdMember, Findings, migrate_with_findings};
pub use crate::follow::copy::response_bytes_max;
pub use crate::follow::inspection::{Inspection, SourceStatus};
pub use crate::follow::problem::Problem;
use crate::follow::{Front, Source};
use crate::services::Entropy;

/// The member behind `front` has stopped. The front goes on passing clients, and this completes when it must not any more.
pub async fn outlive_member(front: &Front) {
    front.outlive_member().await;
}

/// Tells the operator's command whether the settings of the source's process were compared with this member's.
pub fn note_settings_read(front: &Front, has_read: bool) {
    front.note_settings_read(has_read);
}

/// Tells a front where it listens. The list of members has these URLs if the source's are not known, or lead past the fronts.
pub fn set_listen_urls(front: &Front, urls: Vec<String>) {
    front.set_listen_urls(urls);
}

/// Replaces the operating system's random numbers.
pub fn set_entropy(source: &mut Source, entropy: Entropy) {
    source.entropy = entropy;
}

/// Makes `source` call `read` for a new password whenever its login is refused.
pub fn set_password_reader(source: &mut Source, read: impl Fn() -> Option<String> + Send + Sync + 'static) {
    source.read_password = Some(Box::new(read));
}
