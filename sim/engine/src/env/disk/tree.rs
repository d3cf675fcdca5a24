//! The simulated directories: the current names, the durable names, and the changes in between.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::draw::Draw;
use super::file::FileState;
use super::loss_pattern::LossPattern;
use parking_lot::Mutex;

/// A file, shared by its names and by all open handles.
pub(super) type FileCell = Arc<Mutex<FileState>>;

/// The target of a name.
#[derive(Clone, Debug)]
pub(super) enum Node {
    File(FileCell),
    Dir(u64),
}

type Names = BTreeMap<String, Node>;

/// The name of lock files, as on the real disk.
const LOCK_NAME: &str = "LOCK";

/// The root directory.
const ROOT: u64 = 0;

#[derive(Clone, Debug, Default)]
struct Dir {
    names: Names,
    durable: Names,
}

/// One operation on names. It survives a power loss completely or not at all. A rename changes two names.
#[derive(Clone, Debug)]
struct Change {
    call: u64,
    names: Vec<(u64, String, Option<Node>)>,
}

/// All directories of one disk.
#[derive(Debug)]
pub(super) struct Tree {
    dirs: BTreeMap<u64, Dir>,
    /// Unsynced changes of names, in order.
    pending: Vec<Change>,
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{} does not exist", path.display()))
}

impl Tree {
    pub(super) fn new() -> Self {
        Self { dirs: BTreeMap::from([(ROOT, Dir::default())]), pending: Vec::new() }
    }

    fn dir(&self, path: &Path) -> io::Result<u64> {
        parts(path)?.try_fold(ROOT, |at, name| self.enter(at, name, path))
    }

    /// The directory `name` in the directory `at`. Both belong to `path`.
    fn enter(&self, at: u64, name: &str, path: &Path) -> io::Result<u64> {
        match self.dirs[&at].names.get(name) {
            Some(Node::Dir(dir)) => Ok(*dir),
            Some(Node::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
            None => Err(not_found(path)),
        }
    }

    /// The directory of `path`, and the name in it.
    fn place<'p>(&self, path: &'p Path) -> io::Result<(u64, &'p str)> {
        let mut parts = parts(path)?;
        let first = parts.next().ok_or(io::ErrorKind::InvalidInput)?;
        parts.try_fold((ROOT, first), |(at, name), next| Ok((self.enter(at, name, path)?, next)))
    }

    pub(super) fn node(&self, path: &Path) -> io::Result<Node> {
        if parts(path)?.next().is_none() {
            return Ok(Node::Dir(ROOT));
        }
        let (dir, name) = self.place(path)?;
        self.dirs[&dir].names.get(name).cloned().ok_or_else(|| not_found(path))
    }

    pub(super) fn file(&self, path: &Path) -> io::Result<FileCell> {
        match self.node(path)? {
            Node::File(file) => Ok(file),
            Node::Dir(_) => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        Ok(self.dirs[&self.dir(path)?].names.keys().cloned().collect())
    }

    /// Opens the lock file of a directory, and creates it if necessary. It is durable at once: nothing reads it, so
    /// losing it would test nothing.
    pub(super) fn lock_file(&mut self, path: &Path) -> io::Result<FileCell> {
        let at = self.dir(path)?;
        let dir = self.dirs.entry(at).or_default();
        match dir.names.entry(LOCK_NAME.to_owned()).or_insert_with(|| Node::File(FileCell::default())) {
            Node::Dir(_) => Err(io::ErrorKind::IsADirectory.into()),
            Node::File(file) => {
                dir.durable.insert(LOCK_NAME.to_owned(), Node::File(Arc::clone(file)));
                Ok(Arc::clone(file))
            }
        }
    }

    fn change(&mut self, call: u64, names: Vec<(u64, String, Option<Node>)>) {
        for (dir, name, node) in &names {
            set(&mut self.dirs.entry(*dir).or_default().names, name, node.as_ref());
        }
        self.pending.push(Change { call, names });
    }

    pub(super) fn create_dir_all(&mut self, path: &Path, call: u64) -> io::Result<()> {
        let mut at = ROOT;
        let parts: Vec<_> = parts(path)?.collect();
        for (depth, name) in (1..).zip(&parts) {
            at = match self.dirs[&at].names.get(*name) {
                Some(Node::Dir(dir)) => *dir,
                Some(Node::File(_)) if depth < parts.len() => {
                    return Err(io::ErrorKind::NotADirectory.into());
                }
                Some(Node::File(_)) => return Err(io::ErrorKind::AlreadyExists.into()),
                None => {
                    let dir = self.dirs.last_key_value().map_or(ROOT, |(last, _)| last + 1);
                    self.dirs.insert(dir, Dir::default());
                    self.change(call, vec![(at, (*name).to_owned(), Some(Node::Dir(dir)))]);
                    dir
                }
            };
        }
        Ok(())
    }

    pub(super) fn create_file(&mut self, path: &Path, call: u64) -> io::Result<FileCell> {
        let (dir, name) = self.place(path)?;
        if self.dirs[&dir].names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let file = FileCell::default();
        self.change(call, vec![(dir, name.to_owned(), Some(Node::File(Arc::clone(&file))))]);
        Ok(file)
    }

    /// Works as on Linux: a file replaces a file, and a directory replaces an empty directory.
    pub(super) fn rename(&mut self, from: &Path, to: &Path, call: u64) -> io::Result<()> {
        let (from_dir, from_name) = self.place(from)?;
        let (to_dir, to_name) = self.place(to)?;
        let node = self.node(from)?;
        let (from_parts, to_parts): (Vec<_>, Vec<_>) = (parts(from)?.collect(), parts(to)?.collect());
        if to_parts.len() > from_parts.len() && to_parts.starts_with(&from_parts) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        if from_parts.len() > to_parts.len() && from_parts.starts_with(&to_parts) {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        let same = (from_dir, from_name) == (to_dir, to_name);
        match (&node, self.dirs[&to_dir].names.get(to_name)) {
            (Node::File(_), Some(Node::Dir(_))) => return Err(io::ErrorKind::IsADirectory.into()),
            (Node::Dir(_), Some(Node::File(_))) => return Err(io::ErrorKind::NotADirectory.into()),
            (Node::Dir(_), Some(Node::Dir(there))) if !same && !self.dirs[there].names.is_empty() => {
                return Err(io::ErrorKind::DirectoryNotEmpty.into());
            }
            _ => {}
        }
        if (from_dir, from_name) != (to_dir, to_name) {
            let names =
                vec![(from_dir, from_name.to_owned(), None), (to_dir, to_name.to_owned(), Some(node))];
            self.change(call, names);
        }
        Ok(())
    }

    pub(super) fn link(&mut self, from: &Path, to: &Path, call: u64) -> io::Result<()> {
        let (file, (dir, name)) = (self.file(from)?, self.place(to)?);
        if self.dirs[&dir].names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.change(call, vec![(dir, name.to_owned(), Some(Node::File(file)))]);
        Ok(())
    }

    pub(super) fn remove_file(&mut self, path: &Path, call: u64) -> io::Result<()> {
        self.file(path)?;
        let (dir, name) = self.place(path)?;
        self.change(call, vec![(dir, name.to_owned(), None)]);
        Ok(())
    }

    /// Removes a name silently, also from the durable directory.
    pub(super) fn lose_name(&mut self, path: &Path) -> io::Result<()> {
        let (dir, name) = self.place(path)?;
        let Dir { names, durable } = self.dirs.entry(dir).or_default();
        names.remove(name).ok_or_else(|| not_found(path))?;
        durable.remove(name);
        for change in &mut self.pending {
            change.names.retain(|(of, changed, _)| (*of, changed.as_str()) != (dir, name));
        }
        Ok(())
    }

    pub(super) fn sync_dir(&mut self, path: &Path) -> io::Result<()> {
        let synced = self.dir(path)?;
        if let Some(dir) = self.dirs.get_mut(&synced) {
            dir.durable.clone_from(&dir.names);
        }
        for change in &mut self.pending {
            change.names.retain(|(dir, ..)| *dir != synced);
        }
        self.pending.retain(|change| !change.names.is_empty());
        Ok(())
    }

    /// The oldest call with an unsynced change.
    pub(super) fn oldest_unsynced(&self) -> Option<u64> {
        let names = self.pending.first().map(|change| change.call);
        let reachable = self.dirs.values().flat_map(|dir| dir.names.values().chain(dir.durable.values()));
        let files = reachable.filter_map(|node| match node {
            Node::File(file) => file.lock().oldest_unsynced(),
            Node::Dir(_) => None,
        });
        files.chain(names).min()
    }

    /// The directories and their files after a power loss.
    pub(super) fn after_power_loss(&self, pattern: &LossPattern, draw: &mut Draw) -> Self {
        let mut dirs: BTreeMap<u64, Names> =
            self.dirs.iter().map(|(id, dir)| (*id, dir.durable.clone())).collect();
        for change in &self.pending {
            if pattern.keeps(draw, change.call) {
                for (dir, name, node) in &change.names {
                    set(dirs.entry(*dir).or_default(), name, node.as_ref());
                }
            }
        }
        let copy = |file: &FileState| file.after_power_loss(pattern, draw);
        let dirs = copy_reachable(dirs, copy);
        let dirs = dirs.into_iter().map(|(id, names)| (id, Dir { durable: names.clone(), names })).collect();
        Self { dirs, pending: Vec::new() }
    }

    /// A separate copy. Unsynced changes stay unsynced.
    pub(super) fn copy(&self) -> Self {
        let mut copies = Copies::default();
        let mut copy_names = |names: &Names| -> Names {
            names.iter().map(|(name, node)| (name.clone(), copies.node(node, FileState::clone))).collect()
        };
        let dirs = self
            .dirs
            .iter()
            .map(|(id, dir)| (*id, Dir { names: copy_names(&dir.names), durable: copy_names(&dir.durable) }))
            .collect();
        let pending = self.pending.iter().map(|change| {
            let names = change.names.iter().map(|(dir, name, node)| {
                let node = node.as_ref().map(|node| copies.node(node, FileState::clone));
                (*dir, name.clone(), node)
            });
            Change { call: change.call, names: names.collect() }
        });
        let pending = pending.collect();
        Self { dirs, pending }
    }

    /// Cuts off most zeros at the end of each file.
    pub(super) fn trim(&self) {
        for node in self.dirs.values().flat_map(|dir| dir.names.values()) {
            if let Node::File(file) = node {
                file.lock().trim();
            }
        }
    }

    /// The size of all files together. A file without a name does not count, even if it is open. One with two counts once.
    pub(super) fn bytes(&self) -> u64 {
        let mut files = Vec::new();
        let mut open = vec![ROOT];
        while let Some(dir) = open.pop() {
            for node in self.dirs[&dir].names.values() {
                match node {
                    Node::File(file) => files.push(file),
                    Node::Dir(dir) => open.push(*dir),
                }
            }
        }
        files.sort_unstable_by_key(|file| Arc::as_ptr(file));
        files.dedup_by_key(|file| Arc::as_ptr(file));
        files.iter().map(|file| file.lock().len()).sum()
    }

    /// All files, sorted by path.
    pub(super) fn files(&self) -> Vec<(String, FileCell)> {
        let mut found = Vec::new();
        let mut open = vec![(String::new(), ROOT)];
        while let Some((path, dir)) = open.pop() {
            for (name, node) in &self.dirs[&dir].names {
                let path = format!("{path}/{name}");
                match node {
                    Node::File(file) => found.push((path, Arc::clone(file))),
                    Node::Dir(dir) => open.push((path, *dir)),
                }
            }
        }
        found.sort_by(|a, b| a.0.cmp(&b.0));
        found
    }
}

/// Maps files to their copies, so that a file with two names remains one file. The keys are memory addresses, which
/// differ between runs, so the map must not be iterated.
#[derive(Default)]
struct Copies(BTreeMap<usize, FileCell>);

impl Copies {
    fn node(&mut self, node: &Node, copy: impl FnOnce(&FileState) -> FileState) -> Node {
        match node {
            Node::Dir(dir) => Node::Dir(*dir),
            Node::File(file) => {
                let made = self.0.entry(Arc::as_ptr(file) as usize);
                Node::File(Arc::clone(made.or_insert_with(|| Arc::new(Mutex::new(copy(&file.lock()))))))
            }
        }
    }
}

/// Copies all directories that can be reached from the root, with their files, in the order of their paths.
fn copy_reachable(
    mut dirs: BTreeMap<u64, Names>,
    mut copy: impl FnMut(&FileState) -> FileState,
) -> BTreeMap<u64, Names> {
    let mut copies = Copies::default();
    let mut copied = BTreeMap::new();
    let mut open = vec![ROOT];
    while let Some(dir) = open.pop() {
        let Some(names) = dirs.remove(&dir) else { continue };
        let names = names.iter().map(|(name, node)| {
            if let Node::Dir(dir) = node {
                open.push(*dir);
            }
            (name.clone(), copies.node(node, &mut copy))
        });
        copied.insert(dir, names.collect());
    }
    copied
}

fn set(names: &mut Names, name: &str, node: Option<&Node>) {
    match node {
        Some(node) => names.insert(name.to_owned(), node.clone()),
        None => names.remove(name),
    };
}

/// The names in a path. `Path::components` would take several times longer.
fn parts(path: &Path) -> io::Result<impl Iterator<Item = &str>> {
    let text = path.to_str().ok_or(io::ErrorKind::InvalidInput)?;
    // Names are short, so comparing each character is faster than a search for one.
    let names = text.split(['/']).filter(|name| !matches!(*name, "" | "."));
    if text.contains("..") && names.clone().any(|name| name == "..") {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    Ok(names)
}
