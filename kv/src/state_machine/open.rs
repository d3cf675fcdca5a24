//! Reads the state from its store at the start. An empty store takes the place of one that is missing, damaged or too old,
//! whose files are [kept](crate::store::lost).

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::core::{Configuration, LogId};
use raft::disk::SharedDisk;

use super::checkpoint;
use super::leases::StoredLeases;
use super::meta::Meta;
use super::sessions::Session;
use crate::auth::Auth;
use crate::command::SessionId;
use crate::store::blocks::{Blocks, SavedIndex};
use crate::store::directory::{self, Current, Found, StoreDir};
use crate::store::engine::Engine;
use crate::store::index::Index;
use crate::store::values::{FileList, Table, ValueDir};
use crate::store::versions::Versions;
use crate::store::{Store, StoreError, StoreKind, rows, summary};
use crate::version::ClusterVersion;

/// The content of a store.
pub(super) struct Loaded {
    pub(super) meta: Meta,
    pub(super) sessions: BTreeMap<SessionId, Arc<Session>>,
    pub(super) leases: StoredLeases,
    pub(super) auth: Arc<Auth>,
    pub(super) versions: Versions,
}

/// A store directory and its state.
pub(super) struct Opened {
    pub(super) store_dir: StoreDir,
    pub(super) loaded: Loaded,
    /// Why the store that was here before could not be used.
    pub(super) lost: Option<String>,
}

pub(super) fn open(
    disk: SharedDisk,
    dir: PathBuf,
    (kind, step_bytes): (StoreKind, usize),
    supported: ClusterVersion,
) -> Result<Opened, StoreError> {
    let _on_panic = directory::condemn_on_panic(disk.clone(), dir.clone());
    let Found { store_dir, engine } = StoreDir::open(disk, dir, (kind, step_bytes), supported)?;
    let found = match engine.map(|engine| read_meta(&engine, supported).map(|meta| (engine, meta))) {
        Ok(Err(error)) if !error.is_damage() => return Err(error),
        found => found,
    };
    let (values, durable) = (&store_dir.values, store_dir.current().durable);
    let load = |(engine, meta): (Engine, Meta)| {
        // Not earlier: a store of an unknown format stays as it is.
        let saved = store_dir.index_file.load(&engine)?;
        load(values, durable, engine, meta, saved)
    };
    let loaded = found.map(|found| found.and_then(load));
    let (loaded, lost) = match loaded {
        Ok(Ok(loaded)) => (loaded, None),
        Ok(Err(error)) if error.is_damage() => (empty(&store_dir)?, Some(error.to_string())),
        Ok(Err(error)) => return Err(error),
        Err(lost) => (empty(&store_dir)?, lost),
    };
    if let Some(why) = &lost {
        tracing::error!(
            why,
            "the store is lost; its files stay until it is rebuilt from a snapshot and the log"
        );
    }
    store_dir.index_file.remove_on_failure(loaded.versions.blocks.engine());
    store_dir.values.keep_unnamed_for(&loaded.versions.blocks.files());
    store_dir.remove_leftovers(loaded.versions.blocks.engine().number())?;
    // A crash may have interrupted a discard. No cleanup runs until a snapshot has arrived, and that needs the space of these files.
    if store_dir.was_discarded() && loaded.meta.applied == LogId::ZERO && !raft::mutant!("discard-unfinished")
    {
        while store_dir.values.remove_unused()? {}
    }
    if let Err(error) = store_dir.values.renew_table_copies(&loaded.versions.blocks.files()) {
        tracing::warn!(%error, "cannot copy the tables of the value files; a rebuild of the store may need more space");
    }
    Ok(Opened { store_dir, loaded, lost })
}

/// Opens the store in `dir` without changing a file there, and verifies all of its rows. An engine writes even when it is only read,
/// so `copy` must have a copy of it. `is_foreign` gets the store's configuration and its last entry.
pub(crate) fn open_read_only(
    disk: SharedDisk,
    dir: &Path,
    current: Current,
    copy: &StoreKind,
    is_foreign: &dyn Fn(&Configuration, LogId) -> bool,
) -> Result<Versions, StoreError> {
    copy.prepare()?;
    let missing = || damaged(format!("store.{} is missing or damaged", current.number));
    let engine = copy.open(current.number)?.ok_or_else(missing)?;
    let meta = read_meta(&engine, ClusterVersion::NEWEST)?;
    if meta.configuration.as_ref().is_some_and(|its| is_foreign(its, meta.applied)) {
        return Err(damaged("it belongs to another cluster"));
    }
    Ok(load(&ValueDir::open(disk, dir, super::options::STEP_BYTES)?, current.durable, engine, meta, None)?
        .versions)
}

/// Makes an empty store the current one.
fn empty(store_dir: &StoreDir) -> Result<Loaded, StoreError> {
    store_dir.index_file.clear()?;
    store_dir.keep_as_lost()?;
    let (blocks, meta) =
        (Blocks::empty(Arc::new(store_dir.create()?), store_dir.values.clone()), Meta::default());
    begin_store(store_dir, &blocks, &meta)?;
    store_dir.clear_condemned()?;
    let versions = Versions::new(Arc::new(blocks), Index::default(), meta.revision, meta.compacted);
    Ok(Loaded {
        meta,
        sessions: BTreeMap::new(),
        leases: StoredLeases::new(),
        auth: Arc::default(),
        versions,
    })
}

/// Makes a store that holds nothing but this metadata the current one.
pub(super) fn begin_store(store_dir: &StoreDir, blocks: &Blocks, meta: &Meta) -> Result<(), StoreError> {
    let (engine, mut batch) = (blocks.engine(), Vec::new());
    checkpoint::meta_rows(engine, meta, &mut batch)?;
    summary::add(blocks, &mut batch)?;
    let begun = engine
        .write(batch)
        .and_then(|()| engine.seal())
        .and_then(|()| store_dir.switch(engine, meta.applied));
    // Each attempt on a full disk would leave a store behind. If the values are frozen, this one may be the current one.
    let is_full = begun.as_ref().is_err_and(|error| error.source.kind() == std::io::ErrorKind::StorageFull);
    if is_full && !store_dir.values.is_frozen() {
        engine.retire();
    }
    begun
}

fn damaged(what: impl Into<String>) -> StoreError {
    StoreError::corrupt("open the store", what)
}

fn read_meta(engine: &Engine, supported: ClusterVersion) -> Result<Meta, StoreError> {
    Meta::decode(&read_parts(engine, rows::META)?, supported, "open the store")
}

/// Reads the rest of a store. It counts as damaged if it is older than the entry that was recorded as durable.
fn load(
    values: &Arc<ValueDir>,
    durable: LogId,
    engine: Engine,
    meta: Meta,
    saved: Option<SavedIndex>,
) -> Result<Loaded, StoreError> {
    if meta.applied.index <= durable.index && meta.applied != durable {
        return Err(damaged(format!("its state is at {}, but {durable} was durable", meta.applied)));
    }
    let sessions = load_sessions(&engine)?;
    let leases = read_table(&engine, rows::LEASES, rows::parse_lease_row)?.into_iter().collect();
    let auth = match read_parts(&engine, rows::AUTH)?.as_slice() {
        // There are no rows until the first change.
        [] => Auth::default(),
        encoded => Auth::decode(encoded).map_err(damaged)?,
    };
    let values = (values.clone(), load_value_files(&engine, values)?);
    let (blocks, index) = Blocks::open(Arc::new(engine), values, meta.revision, meta.compacted, saved)?;
    if !summary::matches(&blocks)? {
        return Err(damaged("some rows are missing or out of date"));
    }
    let versions = Versions::new(Arc::new(blocks), index, meta.revision, meta.compacted);
    Ok(Loaded { meta, sessions, leases, auth: Arc::new(auth), versions })
}

fn load_value_files(engine: &Engine, dir: &Arc<ValueDir>) -> Result<FileList, StoreError> {
    let file = |(number, table): (u64, Vec<u8>)| Ok(dir.file(Some(number), Table::decode(&table)?));
    let files =
        read_numbered(engine, rows::VALUE_FILES)?.into_iter().map(file).collect::<Result<_, StoreError>>()?;
    FileList::of(files).ok_or_else(|| damaged("two value files overlap"))
}

fn load_sessions(engine: &Engine) -> Result<BTreeMap<SessionId, Arc<Session>>, StoreError> {
    let decode = |(id, bytes): (u64, Vec<u8>)| match Session::decode(&bytes) {
        Ok(session) => Ok((SessionId(id), Arc::new(session))),
        Err(what) => Err(damaged(format!("session {id}: {what}"))),
    };
    read_numbered(engine, rows::SESSIONS)?.into_iter().map(decode).collect()
}

/// Reads values that take several rows each, by their numbers.
fn read_numbered(engine: &Engine, table: (&[u8], &[u8])) -> Result<BTreeMap<u64, Vec<u8>>, StoreError> {
    let parse = |key: &[u8], part: &[u8]| rows::parse_numbered_key(key).map(|(id, _)| (id, part.to_vec()));
    let mut encoded: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
    for (id, part) in read_table(engine, table, parse)? {
        encoded.entry(id).or_default().extend(part);
    }
    Ok(encoded)
}

/// Reads a value that takes several rows.
fn read_parts(engine: &Engine, table: (&[u8], &[u8])) -> Result<Vec<u8>, StoreError> {
    Ok(read_table(engine, table, |_, part| Some(part.to_vec()))?.concat())
}

/// Parses the key and value of each row in a table.
fn read_table<T>(
    engine: &Engine,
    (from, to): (&[u8], &[u8]),
    parse: impl Fn(&[u8], &[u8]) -> Option<T>,
) -> Result<Vec<T>, StoreError> {
    let mut parsed = Vec::new();
    engine.scan(from, Some(to), &mut |key, value| {
        parsed.push(parse(key, value).ok_or_else(|| damaged(format!("the row {key:02x?} cannot be read"))));
        ControlFlow::Continue(())
    })?;
    parsed.into_iter().collect()
}
