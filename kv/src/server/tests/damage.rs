//! Damaged values on running nodes: where their copies come from, and what is left if there is none.

mod files;

use std::path::PathBuf;

use raft::core::{LogId, SplitMix64};

use super::*;
use crate::backup::{self, State, Version};
use crate::command::{KeyValue, OrderBy, Txn, TxnOperation, Update};
use crate::repair::salvage;
use crate::state_machine::repair::WantedValue;
use crate::watch::WatchRequest;
use testkit::faulty_disk::FaultyDisk;

fn value(seed: u64, bytes: usize) -> Vec<u8> {
    let mut random = SplitMix64::new(seed);
    (0..bytes).map(|_| random.next_u64() as u8).collect()
}

/// The value of the key `k{n}`, at revision `n + 2`.
fn stored(n: u64) -> Vec<u8> {
    value(n, 2_000)
}

async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let holds = async {
        while !condition() {
            clock::sleep(&clock::RealClock, Duration::from_millis(5)).await;
        }
    };
    assert!(clock::timeout(&clock::RealClock, Duration::from_secs(20), holds).await.is_ok(), "{what}");
}

/// Members that were restored with the keys `k0` to `k2`. So these are in a value file, and in no log.
struct Members {
    net: Arc<TestNet>,
    disk: FaultyDisk,
    setups: Vec<NodeSetup>,
    nodes: Vec<Option<Node>>,
    _dir: tempfile::TempDir,
}

impl Members {
    async fn new(count: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut setups: Vec<_> = (1..=count).map(|id| setup(dir.path(), id, count)).collect();
        for setup in &mut setups {
            setup.raft.scrub_bytes_per_second = 0;
            let (leases, auth) = Default::default();
            let state = State {
                last: LogId::new(1, 9),
                revision: 4,
                compacted: 0,
                cluster_time_ms: 0,
                state_hash: 0,
                leases,
                auth,
            };
            let version = |n| {
                let (key, value) = (format!("k{n}").into(), stored(n).into());
                let kv = KeyValue {
                    key,
                    value,
                    create_revision: n + 2,
                    mod_revision: n + 2,
                    version: 1,
                    lease: None,
                };
                Ok(Version { order: 0, kv })
            };
            let disk = Arc::new(RealDisk) as raft::disk::SharedDisk;
            backup::restore_state(&disk, Path::new(""), state, (0..3).map(version), &setup.raft.data_dir, 0)
                .unwrap();
        }
        let mut members =
            Self { net: net(), disk: FaultyDisk::default(), setups, nodes: Vec::new(), _dir: dir };
        members.nodes =
            futures_util::future::join_all((0..count as usize).map(|at| members.started(at))).await;
        members.are_ready().await;
        members
    }

    async fn started(&self, at: usize) -> Option<Node> {
        let environment = Environment { disk: Arc::new(self.disk.clone()), ..environment(&self.net) };
        Some(Node::start(self.setups[at].clone(), environment).await.unwrap())
    }

    async fn stop(&mut self, at: usize) {
        self.nodes[at].take().unwrap().shutdown().await;
    }

    async fn restart(&mut self, at: usize) {
        self.stop(at).await;
        self.nodes[at] = self.started(at).await;
    }

    fn node(&self, at: usize) -> &Node {
        self.nodes[at].as_ref().unwrap()
    }

    fn api(&self, at: usize) -> Api {
        Api::new(&self.node(at).server.service)
    }

    /// The files in a folder of a member that have a value, each with its offset.
    fn copies(&self, at: usize, folder: &str, value: &[u8]) -> Vec<(PathBuf, usize)> {
        let paths = std::fs::read_dir(self.setups[at].raft.data_dir.join(folder))
            .unwrap()
            .map(|it| it.unwrap().path());
        let find = |path: PathBuf| {
            let offset = std::fs::read(&path).ok()?.windows(64).position(|part| part == &value[..64])?;
            Some((path, offset))
        };
        paths.filter_map(find).collect()
    }

    /// Damages all copies of a value in the value files of a member.
    fn flip(&self, at: usize, value: &[u8]) {
        let copies =
            ["store/values", "snapshots/links"].map(|folder| self.copies(at, folder, value)).concat();
        assert!(!copies.is_empty());
        for (path, offset) in copies {
            let file = std::fs::File::options().write(true).open(path).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&file, &[!value[99]], offset as u64 + 99).unwrap();
        }
    }

    async fn get(&self, at: usize, key: &'static str) -> Result<Vec<u8>, ClientError> {
        let found = self
            .api(at)
            .data()
            .range(Range::of(KeyRange::Key(key.into())), Consistency::Serializable)
            .await?;
        Ok(found.kvs[0].value.to_vec())
    }

    async fn is_repaired(&self, at: usize) {
        eventually("the files are rewritten", || self.node(at).reader().value_stats().damaged_files == 0)
            .await;
    }

    async fn are_ready(&self) {
        for node in self.nodes.iter().flatten() {
            node.ready().await;
        }
    }
}

/// Whether an error names a damaged value, and says that a retry may help.
fn is_temporary(error: &ClientError) -> bool {
    error.reason().damaged_value().unwrap_or_else(|| panic!("{error}")).is_temporary()
}

#[test]
fn a_single_member_loses_only_the_damaged_value() {
    run(async {
        let mut members = Members::new(1).await;
        members.flip(0, &stored(1));
        assert!(!is_temporary(&members.get(0, "k1").await.unwrap_err()));
        members.is_repaired(0).await;
        assert_eq!(members.copies(0, "store/remains", &stored(1)).len(), 1);
        let client = client(&members.net, &["client1"]);
        client.put("other", "1").await.unwrap();
        let saved = members.api(0).data().save().await.unwrap();
        let mut versions = saved.read().unwrap().1.despite_loss();
        assert_eq!(versions.by_ref().map(Result::unwrap).filter(|it| it.kv.version > 0).count(), 3);
        assert_eq!(versions.lost()[0].to_string(), "the value of \"k1\" (revision 3)");
        drop((saved, versions));

        members.restart(0).await;
        members.are_ready().await;
        assert_eq!(members.api(0).monitor().value_damage().lost, 1);
        assert_eq!(members.get(0, "k2").await.unwrap(), stored(2));
        let keep = Update { put: Put::new("k1", ""), keep_value: true, keep_lease: false };
        let refused = members.api(0).data().operate(Operation::Update(keep)).await.unwrap_err();
        assert!(matches!(refused, ClientError::NotDone(_)) && !is_temporary(&refused), "{refused}");

        let request = WatchRequest { prev_kv: true, ..WatchRequest::new(KeyRange::Key("k1".into())) };
        let mut watch = client.watch(request).await.unwrap();
        let deleted = client.delete(KeyRange::Key("k1".into()), true).await.unwrap_err();
        assert!(
            matches!(deleted, ClientError::Unknown(_)) && deleted.to_string().contains("was done"),
            "{deleted}"
        );
        assert_eq!(watch.next().await.unwrap()[0].prev_kv, None);
        assert_eq!(client.get("k1").await.unwrap(), None);
        // The lost value is history now, but an entry that sorts by it would wait for ever.
        let mut sorted = Range { revision: Some(4), ..Range::of(KeyRange::Prefix("k".into())) };
        sorted.order.by = OrderBy::Value;
        let success = vec![TxnOperation::Put(Put::new("other", "1")), TxnOperation::Range(sorted)];
        let txn = Operation::Txn(Txn { compares: Vec::new(), success, failure: Vec::new() });
        assert!(matches!(members.api(0).data().operate(txn).await, Err(ClientError::NotDone(_))));
        client.compact(client.put("other", "2").await.unwrap()).await.unwrap();
        members.restart(0).await;
        eventually("the loss ends with the compaction", || {
            members.api(0).monitor().value_damage().describe().is_none()
        })
        .await;
        members.stop(0).await;
    });
}

#[test]
fn a_single_member_takes_a_damaged_value_from_its_log() {
    run(async {
        let (mut members, new) = (Members::new(1).await, value(9, 2_000));
        client(&members.net, &["client1"]).put("new", new.clone()).await.unwrap();
        members.restart(0).await;
        members.are_ready().await;
        members.flip(0, &new);
        assert_eq!(members.get(0, "new").await.unwrap(), new);
        members.stop(0).await;
    });
}

#[test]
fn a_value_is_found_in_another_file_by_the_copy_of_its_table() {
    run(async {
        let mut members = Members::new(1).await;
        let (store, (own, _)) =
            (members.setups[0].kv.dir.clone(), members.copies(0, "store/values", &stored(1)).remove(0));
        let table = own.with_extension("table");
        std::fs::copy(&own, store.join("values/900.values")).unwrap();
        std::fs::copy(store.join("tables").join(table.file_name().unwrap()), store.join("tables/900.table"))
            .unwrap();
        std::fs::remove_file(own).unwrap();
        let reader = members.node(0).reader().clone();
        let (file, versions) = (reader.value_files().1.iter().next().cloned().unwrap(), reader.versions().0);
        let row = versions.blocks.row(file.table.position(1)).unwrap().unwrap();
        let mut wanted = vec![WantedValue::new(file, 1, row, None)];
        salvage::from_tables(&mut wanted, &(Arc::new(RealDisk) as _), &store, &store.join("links"));
        assert!(wanted.is_empty());
        members.stop(0).await;
    });
}

#[test]
fn a_value_that_cannot_be_read_comes_from_another_member() {
    run(async {
        let mut members = Members::new(3).await;
        members.disk.fail(members.copies(0, "store/values", &stored(1)));
        members.disk.fail(members.copies(0, "snapshots/links", &stored(1)));
        assert_eq!(members.get(0, "k1").await.unwrap(), stored(1));
        members.is_repaired(0).await;
        assert_eq!(members.node(0).reader().value_stats().damaged_values_total, 1);
        members
            .api(0)
            .data()
            .save()
            .await
            .unwrap()
            .read()
            .unwrap()
            .1
            .for_each(|version| _ = version.unwrap());
        for at in 0..3 {
            members.stop(at).await;
        }
    });
}

#[test]
fn a_lack_of_file_descriptors_is_told_from_a_bad_sector() {
    const EMFILE: i32 = 24;
    run(async {
        let mut members = Members::new(1).await;
        let file = members.node(0).reader().value_files().1.iter().next().unwrap().clone();
        members.stop(0).await;
        members.disk.fail_once(EMFILE);
        assert!(file.read(0..1, &mut None).is_err());
        assert!(file.process_error().unwrap().to_string().contains("Too many open files"));
        members.disk.fail([(file.path(), 0)]);
        assert!(file.read(0..1, &mut None).is_err() && file.process_error().is_none());
    });
}

#[test]
fn the_last_copy_of_a_value_is_not_given_up_while_it_cannot_be_read() {
    run(async {
        let mut members = Members::new(1).await;
        members.disk.fail(members.copies(0, "store/values", &stored(1)));
        members.disk.fail(members.copies(0, "snapshots/links", &stored(1)));
        assert!(is_temporary(&members.get(0, "k1").await.unwrap_err()));
        assert_eq!(members.get(0, "k2").await.unwrap(), stored(2));
        members.disk.heal();
        members.is_repaired(0).await;
        assert_eq!(members.get(0, "k1").await.unwrap(), stored(1));
        members.stop(0).await;
    });
}

/// `k0` is intact, and `k1` is missing. Without the pause, a client would fetch `k0` again and again.
async fn expect_pause_before_range_fails(api: &Api) {
    let range = Range::of(KeyRange::Prefix("k".into()));
    let found = api.data().range_in_parts(range, Consistency::Serializable, 1, |_, bytes| bytes).await;
    let mut parts = found.unwrap().1.unwrap();
    parts.next().await.unwrap();
    assert!(clock::timeout(&clock::RealClock, Duration::from_millis(500), parts.next()).await.is_err());
    assert!(is_temporary(&parts.next().await.unwrap_err()));
}

#[test]
#[ignore = "ci tier"]
fn a_value_is_lost_only_when_every_member_has_said_so() {
    run(async {
        let mut members = Members::new(3).await;
        members.stop(2).await;
        for at in 0..2 {
            members.flip(at, &stored(1));
        }
        (0..3).for_each(|at| members.flip(at, &stored(2)));
        for key in ["k1", "k2"] {
            assert!(is_temporary(&members.get(0, key).await.unwrap_err()));
        }
        expect_pause_before_range_fails(&members.api(0)).await;
        members.nodes[2] = members.started(2).await;
        for at in 0..3 {
            let damage = || members.api(at).monitor().value_damage();
            eventually("one value is repaired, and one is lost", || {
                (damage().damaged, damage().lost) == (0, 1)
            })
            .await;
            assert_eq!(members.get(at, "k1").await.unwrap(), stored(1));
        }
        // A member without a state gets a snapshot with the hole.
        members.is_repaired(2).await;
        members.stop(2).await;
        for folder in ["store", "snapshots"] {
            std::fs::remove_dir_all(members.setups[2].raft.data_dir.join(folder)).unwrap();
        }
        members.setups[2].kv.store = StoreKind::Memory(MemoryDisk::default());
        members.nodes[2] = members.started(2).await;
        eventually("it has the hole", || members.api(2).monitor().value_damage().lost == 1).await;
        members.are_ready().await;
        assert_eq!(members.get(2, "k1").await.unwrap(), stored(1));
        for at in 0..3 {
            members.stop(at).await;
        }
    });
}

#[test]
fn a_lost_store_serves_its_intact_values_to_other_members() {
    run(async {
        let mut members = Members::new(3).await;
        members.stop(2).await;
        (0..2).for_each(|at| members.flip(at, &stored(1)));
        std::fs::remove_dir_all(members.setups[2].raft.data_dir.join("snapshots")).unwrap();
        members.setups[2].kv.store = StoreKind::Memory(MemoryDisk::default());
        members.nodes[2] = members.started(2).await;
        while let Err(error) = members.get(0, "k1").await {
            assert!(is_temporary(&error), "{error}");
        }
        members.are_ready().await;
        for at in 0..3 {
            assert_eq!(members.get(at, "k1").await.unwrap(), stored(1));
        }
        for at in 0..3 {
            members.stop(at).await;
        }
    });
}

#[test]
fn a_lost_store_is_rebuilt_from_a_snapshot_with_a_damaged_value() {
    run(async {
        let mut members = Members::new(1).await;
        members.stop(0).await;
        members.flip(0, &stored(1));
        members.setups[0].kv.store = StoreKind::Memory(MemoryDisk::default());
        members.nodes[0] = members.started(0).await;
        assert!(members.node(0).lost_store().is_some());
        eventually("the damage is found", || members.api(0).monitor().value_damage().lost == 1).await;
        members.are_ready().await;
        assert_eq!(members.get(0, "k2").await.unwrap(), stored(2));
        members.stop(0).await;
    });
}

#[test]
fn the_background_check_continues_after_a_restart() {
    run(async {
        let (mut members, new) = (Members::new(1).await, value(9, 2_000));
        client(&members.net, &["client1"]).put("new", new.clone()).await.unwrap();
        // Each start verifies one file, and then pauses for longer than the test runs.
        members.setups[0].raft.scrub_bytes_per_second = 1;
        members.restart(0).await;
        let place = members.setups[0].kv.dir.join("SCRUB");
        eventually("the first file is verified", || place.metadata().is_ok_and(|it| it.len() > 0)).await;
        members.flip(0, &new);
        members.restart(0).await;
        eventually("the second is verified", || {
            members.node(0).reader().value_stats().damaged_values_total == 1
        })
        .await;
        members.stop(0).await;
    });
}

#[test]
fn a_member_announces_the_lowest_priority_while_its_values_stay_damaged() {
    run(async {
        let mut members = Members::new(3).await;
        let damaged = members.node(0).raft().id();
        members.node(0).raft().set_priority(3);
        members.stop(2).await;
        members.flip(0, &stored(1));
        members.flip(1, &stored(1));
        assert!(members.get(0, "k1").await.is_err());
        eventually("it avoids the leadership", || members.node(1).raft().priority_of(damaged) == 0).await;
        assert_eq!(members.api(0).monitor().placement().priority, 3);

        members.nodes[2] = members.started(2).await;
        eventually("it is preferred again", || members.node(1).raft().priority_of(damaged) == 3).await;
    });
}

#[test]
fn a_handover_passes_over_a_preferred_member_that_cannot_lead() {
    run(async {
        let members = Members::new(3).await;
        let raft = |at: usize| members.node(at % 3).raft();
        let leads = |at: usize| raft(at).leadership().borrow().leader == Some(raft(at).id());
        eventually("a member leads", || (0..3).any(leads)).await;
        let leader = (0..3).find(|at| leads(*at)).unwrap();
        let (preferred, healthy) = ((leader + 1) % 3, leader + 2);
        crate::internal::set_follower_health(
            &members.api(preferred),
            Box::new(|health| health.add_if(true, crate::internal::health::Obstacle::SourceFailing)),
        );
        raft(preferred).set_priority(3);
        eventually("the leader knows its priority", || raft(leader).priority_of(raft(preferred).id()) == 3)
            .await;

        raft(leader).set_priority(0);
        eventually("it hands over", || leads(preferred) || leads(healthy)).await;
        assert!(leads(healthy));
    });
}
