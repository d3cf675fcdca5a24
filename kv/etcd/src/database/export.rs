//! Writes the state of a member as a database.

use kv::backup::{State, StoreError, Version, Versions};
use kv::command::Revision;
use kv::server::SavedState;
use prost::Message;
use raft::snapshot::SnapshotReader;
use sha2::{Digest, Sha256};

use super::writer::{Bucket, Layout, Pages, Tree};
use super::{
    AUTH, AUTH_REVISION, AUTH_ROLES, AUTH_USERS, COMPACTION_BEGUN, COMPACTION_DONE, DELETION, ENABLED, INDEX,
    KEY, LEASE, Lease, META, Role, SAVED_AT, STORAGE_VERSION, TERM, User, position,
};
use crate::messages::convert;
use crate::messages::header::signed;
use crate::proto::authpb::UserAddOptions;
use crate::proto::mvccpb;

/// How much is in memory while a state is measured.
const MEASURE_BYTES: usize = 256 << 10;

/// A state that is being sent. Its methods block while they read it.
pub(crate) struct Export {
    /// Keeps the file that `pass` reads.
    _saved: SavedState,
    layout: Layout,
    pass: Pass,
    /// Of the parts so far. `None` after the last one.
    sum: Option<Sha256>,
}

/// Turns a state into pages, a few at a time.
struct Pass {
    state: State,
    saved_at_ms: Option<u64>,
    versions: Versions<SnapshotReader>,
    keys: Tree,
    /// Until it is written. See [`Survey::blank`](super::import::Survey::blank).
    blank: Option<Revision>,
    /// Of the last pair in `keys`. An empty store is at revision 1.
    revision: Revision,
    pages: Pages,
}

impl Pass {
    fn new(saved: &SavedState, saved_at_ms: Option<u64>) -> Result<Self, StoreError> {
        let (state, versions) = saved.read()?;
        Ok(Self {
            state,
            saved_at_ms,
            versions,
            keys: Tree::default(),
            blank: saved.blank(),
            revision: 1,
            pages: Pages::new(),
        })
    }

    /// Writes until there are pages of at least `bytes`. Returns the layout if the last page is among them.
    fn advance(&mut self, bytes: usize) -> Result<Option<Layout>, StoreError> {
        while self.pages.written.len() < bytes.max(1) {
            let Some(version) = self.versions.next() else {
                self.add_blank(self.state.revision);
                self.mark_revision();
                let buckets =
                    buckets(&self.state, self.saved_at_ms, std::mem::take(&mut self.keys), &mut self.pages);
                return Ok(Some(self.pages.end(buckets)));
            };
            let version = version?;
            if version.kv.version == 0 && raft::mutant!("backup-resurrects") {
                continue;
            }
            self.add_blank(version.kv.mod_revision - 1);
            self.revision = version.kv.mod_revision;
            let (key, value) = pair(version);
            self.keys.push(&mut self.pages, &key, &value);
        }
        Ok(None)
    }

    fn add_blank(&mut self, through: Revision) {
        if let Some(revision) =
            self.blank.take_if(|blank| *blank <= through).filter(|blank| *blank > self.revision)
        {
            self.keys.push(&mut self.pages, &position(revision, 0), &[]);
            self.revision = revision;
        }
    }

    /// `etcdutl` takes the revision from the last pair, and adds `--bump-revision` to that. But no key has the revision after a
    /// restore or a recovery. So the deletion of no key holds it, which etcd does not count as a key.
    fn mark_revision(&mut self) {
        if self.revision < self.state.revision {
            let deletion = [position(self.state.revision, 0), vec![DELETION]].concat();
            self.keys.push(&mut self.pages, &deletion, &[]);
        }
    }
}

impl Export {
    /// Reads the whole state once, to measure it.
    pub(crate) fn new(saved: SavedState, saved_at_ms: Option<u64>) -> Result<Self, StoreError> {
        let mut measuring = Pass::new(&saved, saved_at_ms)?;
        let layout = loop {
            match measuring.advance(MEASURE_BYTES)? {
                Some(layout) => break layout,
                None => measuring.pages.written.clear(),
            }
        };
        let mut pass = Pass::new(&saved, saved_at_ms)?;
        pass.pages.written.splice(..0, layout.headers());
        Ok(Self { _saved: saved, layout, pass, sum: Some(Sha256::new()) })
    }

    /// The length of the file.
    pub(crate) const fn bytes(&self) -> u64 {
        self.layout.bytes() + super::CHECKSUM_BYTES as u64
    }

    /// The next part of the file, of about `bytes`, or `None` at its end.
    pub(crate) fn next_part(&mut self, bytes: usize) -> Result<Option<Vec<u8>>, StoreError> {
        let Some(mut sum) = self.sum.take() else { return Ok(None) };
        let ended = self.pass.advance(bytes)?;
        let mut part = std::mem::take(&mut self.pass.pages.written);
        sum.update(&part);
        match ended {
            Some(layout) => {
                assert_eq!(layout, self.layout, "a database changed while it was written");
                part.extend(sum.finalize());
            }
            None => self.sum = Some(sum),
        }
        Ok(Some(part))
    }
}

/// Writes one bucket.
fn bucket(
    pages: &mut Pages,
    name: &'static str,
    pairs: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>,
) -> Bucket {
    let mut tree = Tree::default();
    for (key, value) in pairs {
        tree.push(pages, &key, &value);
    }
    (name, tree.end(pages))
}

/// Completes all buckets that etcd has. `keys` has the versions of the keys.
fn buckets(state: &State, saved_at_ms: Option<u64>, keys: Tree, pages: &mut Pages) -> Vec<Bucket> {
    let auth = [
        (ENABLED.to_vec(), vec![u8::from(state.auth.is_enabled())]),
        (AUTH_REVISION.to_vec(), state.auth.reported_revision().to_be_bytes().to_vec()),
    ];
    let roles = state.auth.roles().iter().map(|(name, role)| {
        let permissions = role.permissions().iter().map(convert::listed).collect();
        (name.clone().into_bytes(), Role { name: name.clone(), permissions }.encode_to_vec())
    });
    let users = state.auth.users().iter().map(|(name, user)| {
        let user = User {
            name: name.clone(),
            password: user.password().unwrap_or_default().to_owned(),
            roles: user.roles().iter().cloned().collect(),
            options: Some(UserAddOptions { no_password: user.password().is_none() }),
        };
        (name.clone().into_bytes(), user.encode_to_vec())
    });
    let leases = state.leases.iter().map(|(id, ttl_ms)| {
        let lease = Lease { id: convert::lease_number(Some(*id)), ttl: signed(ttl_ms.div_ceil(1000)) };
        (id.get().to_be_bytes().to_vec(), lease.encode_to_vec())
    });
    let compaction = (state.compacted > 0).then(|| position(state.compacted, 0));
    let meta = [
        (INDEX, Some(state.last.index.0.to_be_bytes().to_vec())),
        (COMPACTION_DONE, compaction.clone()),
        (SAVED_AT, saved_at_ms.map(|ms| [state.last.index.0.to_be_bytes(), ms.to_be_bytes()].concat())),
        (COMPACTION_BEGUN, compaction),
        (STORAGE_VERSION, Some(crate::STORAGE_VERSION.into())),
        (TERM, Some(state.last.term.0.to_be_bytes().to_vec())),
    ];
    let meta = meta.into_iter().filter_map(|(name, value)| Some((name.to_vec(), value?)));
    vec![
        bucket(pages, "alarm", []),
        bucket(pages, AUTH, auth),
        bucket(pages, AUTH_ROLES, roles),
        bucket(pages, AUTH_USERS, users),
        bucket(pages, "cluster", []),
        (KEY, keys.end(pages)),
        bucket(pages, LEASE, leases),
        bucket(pages, "members", []),
        bucket(pages, "members_removed", []),
        bucket(pages, META, meta),
    ]
}

fn pair(version: Version) -> (Vec<u8>, Vec<u8>) {
    let Version { order, kv } = version;
    let mut position = position(kv.mod_revision, order);
    if kv.version == 0 {
        position.push(DELETION);
        return (position, mvccpb::KeyValue { key: kv.key, ..Default::default() }.encode_to_vec());
    }
    (position, convert::pair(kv).encode_to_vec())
}
