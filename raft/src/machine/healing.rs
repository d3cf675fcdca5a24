//! Members that are known by their names, and whose cluster replaces lost disks by itself.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::join_all;

use super::calls::Calls;
use super::options::Options;
use crate::address::overlap;
use crate::clock::BoxFuture;
use crate::core::{Change, Configuration, Index, Member, NodeId};
use crate::supervisor::decide::{Bootstrap, List, Naming};
use crate::supervisor::{Leader, ListError, ReadMemberList};

/// Begins the context of a member that has a name. A program may have put other bytes there.
const NAME_PREFIX: &[u8] = b"name=";

pub(super) const NAMING: Naming = Naming {
    read: |context| {
        String::from_utf8_lossy(context.strip_prefix(NAME_PREFIX).unwrap_or_default()).into_owned()
    },
    write: |name| [NAME_PREFIX, name.as_bytes()].concat().into(),
};

/// The options of a member whose cluster heals itself, for [`Node::start_healing`](super::Node::start_healing).
///
/// Every member gets the same list of names and addresses, and the same call starts it in every case. Empty members form a cluster if
/// none answers. One that has lost its disk joins under a new id, and takes over the vote of its former self. The leader removes members
/// that are neither listed nor answer.
///
/// ```
/// # use raft::machine::{Context, Healing, Machine, Node};
/// # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
/// # struct Sum(i64);
/// # impl Machine for Sum {
/// #     type Command = i64;
/// #     type Response = i64;
/// #     fn apply(&mut self, add: i64, _: &Context) -> i64 { self.0 += add; self.0 }
/// # }
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let temporary = tempfile::tempdir()?;
/// # let dir = temporary.path();
/// # let [a, b, c] = [(); 3].map(|()| format!("127.0.0.1:{}", testkit::ports::free_port()));
/// let members = [("a", a), ("b", b), ("c", c)];
/// let start = |name| Node::<Sum>::start_healing(Healing::new(name, dir.join(name), members.clone()));
/// let (a, b, c) = tokio::try_join!(start("a"), start("b"), start("c"))?;
/// a.call(5).await?;
///
/// // c loses its disk.
/// c.shutdown().await;
/// std::fs::remove_dir_all(dir.join("c"))?;
/// let c = start("c").await?;
/// c.ready().await?;
/// assert_eq!(c.read(|sum| sum.0).await?, 5);
/// # tokio::join!(a.shutdown(), b.shutdown(), c.shutdown());
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Healing {
    /// Timeouts and limits. The cluster decides the ids, so those in here only number the list.
    pub options: Options,
    pub(super) name: String,
    pub(super) list: ReadMemberList,
    pub(super) founding: Bootstrap,
    pub(super) cluster: Option<u128>,
    pub(super) backup: Option<PathBuf>,
    /// What is wrong with the arguments of [`new`](Self::new).
    pub(super) mistake: Option<ListError>,
}

impl Healing {
    /// Options for the member `name`, which keeps its log and snapshots in `dir`. `members` lists the names and addresses of all members,
    /// including this one. The node listens on its own address; to listen on another one, set `options.raft.listen`.
    #[must_use]
    pub fn new<N: ToString, A: Into<String>>(
        name: impl ToString,
        dir: impl Into<PathBuf>,
        members: impl IntoIterator<Item = (N, A)>,
    ) -> Self {
        let (name, members) = (name.to_string(), named(members));
        let id = members.iter().position(|(listed, _)| *listed == name).map(|at| at as u64 + 1);
        let options =
            Options::new(id.unwrap_or(0), dir, (1..).zip(members.iter().map(|(_, address)| address)));
        let list = checked(members);
        let unlisted = id.is_none().then(|| ListError::Unlisted(name.clone()));
        let mistake = list.clone().err().or(unlisted);
        let list = Arc::new(move || list.clone());
        Self { options, name, list, founding: Bootstrap::WithAll, cluster: None, backup: None, mistake }
    }

    /// Reads the list with this function instead, a few times per second. So members can be added and removed without restarts. It runs on a
    /// thread of its own, and may block. While it fails, nothing is changed.
    #[must_use]
    pub fn with_list<N: ToString, A: Into<String>, L: IntoIterator<Item = (N, A)>>(
        self,
        read: impl Fn() -> io::Result<L> + Send + Sync + 'static,
    ) -> Self {
        Self { list: Arc::new(move || checked(named(read()?))), ..self }
    }

    /// The member forms no empty cluster. Set this once the cluster exists: if all disks are lost, the members then wait for a
    /// [restored](super::Node::restore) backup.
    #[must_use]
    pub fn joining(self) -> Self {
        Self { founding: Bootstrap::Never, ..self }
    }

    /// The member belongs only to the cluster with this [id](crate::node::RaftHandle::cluster), or to one that was recovered from it.
    #[must_use]
    pub fn only_in(self, cluster: u128) -> Self {
        Self { cluster: Some(cluster), ..self }
    }

    /// If all listed members answer and are empty, this one restores a [backup](super::Node::backup), and the others join it. They must be
    /// [`joining`](Self::joining) or have this option too. Of several, the one with the newest backup restores. It does nothing while any member has data, so it can stay on.
    /// [Indexes](super::Context::index) jump as after a recovery. Calls wait until a second listed member votes.
    #[must_use]
    pub fn restoring(self, backup: impl Into<PathBuf>) -> Self {
        Self { founding: Bootstrap::Restore, backup: Some(backup.into()), ..self }
    }
}

fn named<N: ToString, A: Into<String>>(members: impl IntoIterator<Item = (N, A)>) -> Vec<(String, String)> {
    members.into_iter().map(|(name, address)| (name.to_string(), address.into())).collect()
}

fn checked(members: Vec<(String, String)>) -> Result<List, ListError> {
    let mut list = BTreeMap::<String, String>::new();
    for (name, address) in members {
        if [&name, &address].iter().any(|text| text.is_empty() || text.contains(char::is_control)) {
            return Err(ListError::Invalid { name, address });
        }
        if let Some((other, at)) = list.iter().find(|(other, at)| **other == name || overlap(at, &address)) {
            return Err(ListError::Duplicate {
                names: [other.clone(), name],
                addresses: [at.clone(), address],
            });
        }
        list.insert(name, address);
    }
    Ok(list)
}

impl Calls {
    /// The record that a member should have, if that is another one.
    async fn corrected(&self, id: NodeId, member: &Member, list: &List) -> Option<Member> {
        let name = (NAMING.read)(&member.context);
        if name.is_empty() {
            // It is from before the cluster had self-healing.
            let (name, _) = list.iter().find(|(_, at)| overlap(at, &member.address))?;
            return Some(Member { context: (NAMING.write)(name), ..member.clone() });
        }
        let address =
            list.get(&name).filter(|listed| !overlap(listed, &member.address)).unwrap_or(&member.address);
        if member.incarnation != 0 && *address == member.address {
            return None;
        }
        // It was added before it ran under its id, or it has moved.
        let found = self.raft.probe_member(id, address).await.ok()?;
        let is_same = [0, found.incarnation].contains(&member.incarnation);
        is_same.then(|| Member { incarnation: found.incarnation, address: address.clone(), ..member.clone() })
    }
}

impl Leader for Calls {
    fn leads(&self) -> bool {
        let now = *self.raft.leadership().borrow();
        now.established && !now.state_behind
    }

    fn takes_urls(&self) -> bool {
        true
    }

    fn updates<'a>(&'a self, configuration: &'a Configuration, list: &'a List) -> BoxFuture<'a, Vec<Change>> {
        Box::pin(async move {
            let members = configuration.nodes.iter().filter(|(id, _)| configuration.contains(**id));

            let updates = members.map(|(&id, member)| async move {
                Some(Change::Update { id, member: self.corrected(id, member, list).await? })
            });
            join_all(updates).await.into_iter().flatten().collect()
        })
    }

    fn change(&self, changes: Vec<Change>, expected: Index) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            // Healing keeps every voter that answers. So if a majority answers now, one does afterwards.
            self.catch_up().await.map_err(|reason| reason.to_string())?;
            if self.raft.membership().borrow().index != expected {
                return Err("the members have changed meanwhile".to_owned());
            }
            self.raft.change_membership(changes).await.map(drop).map_err(|error| error.to_string())
        })
    }
}
