//! What happens when root writes into a data directory of another user.
//!
//! All new files are private. So after `sudo raftkv snapshot restore`, a member that runs as the directory's owner could read none
//! of them. The command cannot refuse: in a container, the member may run as root too, on a volume of another user.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use raft::datadir::LOST_AND_FOUND;
use rustix::fs::{Dir, Mode, OFlags, openat};
use rustix::process::geteuid;

const ROOT: u32 = 0;

/// A warning if this process is root, and `dir` belongs to another user or will be created in a directory that does.
pub(crate) fn warning(dir: &Path) -> Option<String> {
    let absolute = std::path::absolute(dir).ok()?;
    let existing = absolute.ancestors().find(|path| path.is_dir())?;
    let user = existing.metadata().ok()?.uid();
    if !geteuid().is_root() || user == ROOT {
        return None;
    }
    Some(format!(
        "{} belongs to user {user}, but the new files will belong to root; before a member runs as that user: chown -R {user} {}",
        existing.display(),
        dir.display()
    ))
}

/// Gives root's files in a data directory to the directory's owner when it is dropped, so also after a failure.
#[must_use]
pub(crate) struct ForOwner<'a>(&'a Path);

impl<'a> ForOwner<'a> {
    /// `dir` must have been found empty or missing, so that only this command's files change hands.
    pub(crate) fn new(dir: &'a Path) -> Self {
        if !dir.exists()
            && let Some(warning) = warning(dir)
        {
            tracing::warn!("{warning}");
        }
        Self(dir)
    }
}

impl Drop for ForOwner<'_> {
    fn drop(&mut self) {
        let Ok(dir) = File::open(self.0) else { return };
        let Ok(owner) = dir.metadata() else { return };
        let user = owner.uid();
        if geteuid().is_root()
            && user != ROOT
            && let Err(error) = chown_content(&dir, user, owner.gid())
        {
            let dir = self.0.display();
            tracing::warn!(
                "cannot give the new files to user {user}: {error}; before a member runs as that user: chown -R {user} {dir}"
            );
        }
    }
}

/// Follows no symbolic link, because the owner could replace an entry by one meanwhile.
fn chown_content(dir: &File, user: u32, group: u32) -> io::Result<()> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_str(), Ok("." | ".." | LOST_AND_FOUND)) {
            continue;
        }
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(openat(dir, name, flags, Mode::empty())?);
        let found = file.metadata()?;
        if found.is_dir() {
            chown_content(&file, user, group)?;
        }
        if found.uid() == ROOT {
            fchown(&file, Some(user), Some(group))?;
            file.sync_all()?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_files_go_to_the_owner_of_their_directory() {
        let dir = tempfile::tempdir().unwrap();
        // Only root can do this. For others, the test shows that nothing changes.
        let _ = std::os::unix::fs::chown(dir.path(), Some(10_001), None);
        let for_owner = ForOwner::new(dir.path());
        for name in ["folder", LOST_AND_FOUND] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        std::fs::write(dir.path().join("folder/file"), "").unwrap();
        drop(for_owner);

        let user = |name: &str| dir.path().join(name).metadata().unwrap().uid();
        assert_eq!(user("folder"), user("."));
        assert_eq!(user("folder/file"), user("."));
        assert_eq!(user(LOST_AND_FOUND), geteuid().as_raw());
    }
}
