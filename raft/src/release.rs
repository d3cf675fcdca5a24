//! What this release says about files of other releases.

/// Continues a message after the name of a file that has format `found`, where this release reads format `known`.
pub(crate) fn unknown_format(found: u32, known: u32) -> String {
    let release = env!("CARGO_PKG_VERSION");
    if found < known {
        return format!(
            "has format version {found}, which no release of raftkv has written (raftkv {release} reads version \
             {known}); use the build that wrote it"
        );
    }
    format!(
        "has format version {found}, so a release after raftkv {release} wrote it (this one reads version {known}); \
         use that release or a newer one"
    )
}
