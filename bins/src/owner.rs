//! What happens when root writes into a data directory of another user.
//!
//! All new files are private. So after `sudo raftkv snapshot restore`, a member that runs as the directory's owner could read none
//! of them. The command cannot refuse: in a container, the member may run as root too, on a volume of another user.

use std::fmt::Display;
use std::fs::{DirEntry, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;
use std::time::{Duration, SystemTime};

use raft::datadir::{self, LOST_AND_FOUND};
use raft::internal::is_operators_file;
use rustix::fs::{Access, AtFlags, CWD, Dir, Mode, OFlags, accessat, open, openat};
use rustix::io::Errno;
use rustix::process::geteuid;

use crate::failure::Failure;
use crate::output::terminal::quoted;

const ROOT: u32 = 0;
const GROUP_MAY_WRITE: u32 = 0o020;
/// File systems round their times.
const TIME_TOLERANCE: Duration = Duration::from_secs(2);

/// A warning if this process is root, and `dir` belongs to another user or will be created in a directory that does.
pub(crate) fn warning(dir: &Path) -> Option<String> {
    let absolute = std::path::absolute(dir).ok()?;
    let existing = absolute.ancestors().find(|path| path.is_dir())?;
    let user = existing.metadata().ok()?.uid();
    if !geteuid().is_root() || user == ROOT {
        return None;
    }
    Some(format!(
        "{} belongs to user {user}, but the new files will belong to root; before a member runs as that user: {}",
        existing.display(),
        chown_command(user, outermost_new(dir))
    ))
}

/// The command that gives all of `dir` to `user`.
fn chown_command(user: impl Display, dir: &Path) -> String {
    // `chown -R` follows a symbolic link only with a slash after it.
    let dir = if dir.is_symlink() { dir.join("") } else { dir.to_owned() };
    format!("chown -R {user} {}", quoted(&dir.to_string_lossy()))
}

/// The first directory that is created on the way to `dir`. The member's user must be able to enter all of them.
fn outermost_new(dir: &Path) -> &Path {
    let is_missing = |path: &&Path| path.file_name().is_some() && !path.exists();
    dir.ancestors().take_while(is_missing).last().unwrap_or(dir)
}

/// Fails if this user may not read one of a member's files. A check or a recovery would take that file for damaged.
pub(crate) fn expect_readable(dir: &Path) -> Result<(), Failure> {
    let names = [
        datadir::LOGS,
        datadir::SNAPSHOTS,
        datadir::STORE,
        datadir::HISTORY,
        datadir::HISTORY_COPY,
        datadir::IDENTITY,
        datadir::IDENTITY_COPY,
        datadir::BALLAST,
        datadir::FORCED,
        datadir::CONFLICT,
    ];
    let mut paths = Vec::from(names.map(|name| dir.join(name)));
    while let Some(path) = paths.pop() {
        if open(&path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).err()
            == Some(Errno::ACCESS)
        {
            return Err(denied(&path, dir));
        }
        let entries = std::fs::read_dir(&path).into_iter().flatten().flatten();
        let is_own = |entry: &DirEntry| {
            let name = entry.file_name();
            // An operator may keep backups among the snapshots.
            let is_backup =
                path == dir.join(datadir::SNAPSHOTS) && is_operators_file(&name.to_string_lossy());
            name != LOST_AND_FOUND && !is_backup && !entry.path().is_symlink()
        };
        paths.extend(entries.filter(is_own).map(|entry| entry.path()));
    }
    Ok(())
}

/// Fails if this user may not change what a recovery replaces.
pub(crate) fn expect_writable(dir: &Path) -> Result<(), Failure> {
    let names = [datadir::LOCK, datadir::LOGS, datadir::SNAPSHOTS, datadir::STORE, datadir::RESTORE];
    for path in names.iter().map(|name| dir.join(name)).chain([dir.to_owned()]) {
        if accessat(CWD, &path, Access::WRITE_OK, AtFlags::EACCESS) == Err(Errno::ACCESS) {
            return Err(denied(&path, dir));
        }
    }
    Ok(())
}

/// Adds a file that this user may not use to the reason why a member has ended. One run as root leaves such files.
pub(crate) fn with_denied_file(failure: Failure, dir: &Path) -> Failure {
    // Nobody must be told to take over a directory that was only named by mistake.
    match (dir.join(datadir::IDENTITY).try_exists(), dir.join(datadir::RESTORE).exists()) {
        (Ok(true), _) | (_, true) => {}
        (Err(error), false) if error.kind() == io::ErrorKind::PermissionDenied => {
            let user = geteuid().as_raw();
            if let Some(parent) = closed_parent(dir) {
                return Failure::NotDone(format!(
                    "{failure}. User {user} may not enter {parent:?}; check its owner and mode, and those of {dir:?}"
                ));
            }
            return Failure::NotDone(format!(
                "{failure}. If this is the member's data directory, and this its user: {}",
                chown_command(user, dir)
            ));
        }
        _ => return failure,
    }
    match expect_readable(dir).and_then(|()| expect_writable(dir)) {
        Ok(()) => failure,
        Err(denied) => {
            let user = geteuid().as_raw();
            Failure::NotDone(format!(
                "{failure}. {denied}. If this is the member's user: {}",
                chown_command(user, dir)
            ))
        }
    }
}

/// The outermost directory above `dir` that this user may not enter.
fn closed_parent(dir: &Path) -> Option<&Path> {
    let is_closed =
        |path: &&Path| accessat(CWD, *path, Access::EXEC_OK, AtFlags::EACCESS) == Err(Errno::ACCESS);
    dir.ancestors().skip(1).filter(is_closed).last()
}

/// A command that only reads a member's files still locks them. If root created the lock file for that, the member could not start.
pub(crate) fn create_lock_for_owner(dir: &Path) {
    let found = [datadir::IDENTITY, datadir::RESTORE].iter().find_map(|name| dir.join(name).metadata().ok());
    let Some(owner) = found else { return };
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    if let Ok(file) = open(dir.join(datadir::LOCK), flags, Mode::RUSR | Mode::WUSR) {
        // Other users than root may not do this, and need not.
        let _ = fchown(&file, Some(owner.uid()), Some(owner.gid()));
    }
}

/// A forced start that is refused leaves its marker. If root has tried that, the member must still be able to start.
pub(crate) fn give_marker_to_owner(dir: &Path) {
    // A restored member has no identity yet.
    let owner = dir.join(datadir::IDENTITY).metadata().or_else(|_| dir.join(datadir::RESTORE).metadata());
    let Ok(owner) = owner else { return };
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let Ok(marker) = open(dir.join(datadir::FORCED), flags, Mode::empty()).map(File::from) else { return };
    // The owner must not get another file of root through a second name.
    if marker.metadata().is_ok_and(|found| found.is_file() && found.nlink() == 1) {
        // Other users than root may not do this, and need not.
        let _ = fchown(&marker, Some(owner.uid()), Some(owner.gid()));
    }
}

fn denied(path: &Path, dir: &Path) -> Failure {
    Failure::NotDone(format!(
        "{path:?}: permission denied; check the owners of the files in {}",
        dir.display()
    ))
}

/// A directory of root that another group may write, as with Kubernetes' `fsGroup`, does not say which user the member has.
fn group_warning(path: &Path, dir: &Metadata) -> Option<String> {
    let group = dir.gid();
    let is_shared = dir.uid() == ROOT && group != ROOT && dir.mode() & GROUP_MAY_WRITE != 0;
    (geteuid().is_root() && is_shared).then(|| {
        let (command, path) = (chown_command("USER", path), path.display());
        format!("group {group} may write {path}, but only root can read the new files; before a member runs as another user: {command}")
    })
}

/// Gives the files that root has written into a data directory to the directory's owner when it is dropped, so also after a failure.
///
/// That owner can change the directory meanwhile, and must not get any other file of root in this way. So the directory stays open, no
/// symbolic link is followed, and a file that is older or has a second name is left alone.
#[must_use]
pub(crate) struct ForOwner<'a> {
    path: &'a Path,
    /// `None` if it did not exist.
    dir: Option<File>,
    since: SystemTime,
}

impl<'a> ForOwner<'a> {
    pub(crate) fn new(path: &'a Path) -> Self {
        let dir = File::open(path).ok();
        let warning = path.metadata().map_or_else(|_| warning(path), |found| group_warning(path, &found));
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
        Self {
            path,
            dir,
            since: SystemTime::UNIX_EPOCH + jiff::Timestamp::now().as_duration().unsigned_abs()
                - TIME_TOLERANCE,
        }
    }

    fn chown_content(&self, dir: &File, owner: &Metadata) -> io::Result<()> {
        for entry in Dir::read_from(dir)? {
            let entry = entry?;
            let name = entry.file_name();
            if matches!(name.to_str(), Ok("." | ".." | LOST_AND_FOUND)) {
                continue;
            }
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = File::from(openat(dir, name, flags, Mode::empty())?);
            let found = file.metadata()?;
            // An interrupted attempt may have left folders, and an empty lock file.
            let is_new = found.len() == 0 || found.created().or_else(|_| found.modified())? >= self.since;
            let is_ours = found.is_dir() || (found.is_file() && found.nlink() == 1 && is_new);
            if found.uid() == ROOT && !is_ours {
                tracing::warn!(
                    "{name:?} in {} stays root's, because this command has not written it",
                    self.path.display()
                );
                continue;
            }
            if found.is_dir() {
                self.chown_content(&file, owner)?;
            }
            if found.uid() == ROOT {
                fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
                file.sync_all()?;
            }
        }
        Ok(())
    }
}

impl Drop for ForOwner<'_> {
    fn drop(&mut self) {
        let Some(dir) = &self.dir else { return };
        let Ok(owner) = dir.metadata() else { return };
        let user = owner.uid();
        if geteuid().is_root()
            && user != ROOT
            && let Err(error) = self.chown_content(dir, &owner)
        {
            let path = self.path.display();
            tracing::warn!(
                "cannot give the new files to user {user}: {error}; check the owners of the files in {path}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_covers_every_new_directory() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(outermost_new(&dir.path().join("a/b/c")), dir.path().join("a"));
        assert_eq!(outermost_new(dir.path()), dir.path());
    }

    #[test]
    fn the_advice_works_for_a_link_with_a_space() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("my data");
        std::os::unix::fs::symlink(dir.path(), &link).unwrap();
        assert_eq!(chown_command(7, &link), format!("chown -R 7 '{}/'", link.display()));
    }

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

        std::fs::rename(dir.path().join("folder/file"), dir.path().join(datadir::IDENTITY)).unwrap();
        create_lock_for_owner(dir.path());
        assert_eq!(user(datadir::LOCK), user("."));

        let other = tempfile::NamedTempFile::new().unwrap();
        let for_owner = ForOwner::new(dir.path());
        std::fs::hard_link(other.path(), dir.path().join("link")).unwrap();
        drop(for_owner);
        assert_eq!(user("link"), geteuid().as_raw());
    }
}
