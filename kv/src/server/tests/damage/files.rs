//! Bad sectors in the other files of a member, and recoveries from damaged members.

use raft::disk::{Disk, SharedDisk};
use raft::snapshot::{self, restore_dir};

use super::*;
use crate::command::{Caller, Command, CommandBody};
use crate::recovery::{self, DataDir, Recovery, RecoveryError};
use crate::repair::snapshots::from_snapshots;
use crate::server::{Guard, RecoveryRequest, StartRecovery};
use crate::store::row::Position;
use crate::store::values::record;

impl Members {
    fn path(&self, at: usize, name: &str) -> PathBuf {
        self.setups[at].raft.data_dir.join(name)
    }

    fn shared_disk(&self) -> SharedDisk {
        Arc::new(self.disk.clone())
    }

    fn snapshot(&self, at: usize) -> PathBuf {
        snapshot::files(&self.shared_disk(), &self.path(at, "snapshots")).unwrap().pop().unwrap()
    }

    fn data_dir(&self, at: usize) -> DataDir {
        DataDir::new(self.shared_disk(), self.path(at, ""), self.setups[at].kv.clone())
    }

    fn findings(&self) -> Vec<String> {
        let findings = recovery::check(&self.data_dir(0), &mut |_| {}, drop).unwrap();
        findings.into_iter().map(|finding| finding.what).collect()
    }

    fn recovery(&self) -> Recovery {
        Recovery::prepare(&[self.data_dir(0)], &mut |_| {}).unwrap()
    }
}

#[test]
fn a_lost_store_stays_while_it_has_the_last_copy_of_a_missing_link() {
    run(async {
        let mut members = Members::new(1).await;
        members.stop(0).await;
        std::fs::remove_file(members.copies(0, "snapshots/links", &stored(1)).remove(0).0).unwrap();
        let (last_copy, offset) = members.copies(0, "store/values", &stored(1)).remove(0);
        members.disk.fail([(last_copy.clone(), offset)]);
        members.setups[0].kv.store = StoreKind::Memory(MemoryDisk::default());
        members.nodes[0] = members.started(0).await;
        members.are_ready().await;
        let (raft, applied) = (members.node(0).raft(), members.node(0).reader().applied());
        while raft.status().await.unwrap().checkpoint < applied {
            clock::sleep(&clock::RealClock, Duration::from_millis(20)).await;
        }
        // The cleanup runs meanwhile.
        assert!(is_temporary(&members.get(0, "k1").await.unwrap_err()));
        clock::sleep(&clock::RealClock, Duration::from_secs(2)).await;
        assert!(last_copy.exists());
        members.disk.heal();
        members.is_repaired(0).await;
        assert_eq!(members.get(0, "k1").await.unwrap(), stored(1));
        members.stop(0).await;
    });
}

#[test]
fn a_check_finds_a_destroyed_trailer_and_the_outline_of_another_member() {
    run(async {
        let mut members = Members::new(2).await;
        members.stop(0).await;
        members.stop(1).await;
        assert_eq!(members.findings(), [""; 0]);
        std::fs::copy(members.path(1, "history"), members.path(0, "history")).unwrap();
        let log = raft::wal::inspect(&members.shared_disk(), &members.path(0, "logs")).unwrap();
        let newest = &log.segments.last().unwrap().path;
        let mut bytes = std::fs::read(newest).unwrap();
        bytes.last_chunk_mut::<4096>().unwrap().fill(0xa5);
        std::fs::write(newest, bytes).unwrap();
        let expected = ["its trailer is damaged", "it belongs to another member than the identity"];
        assert_eq!(members.findings(), expected);
    });
}

#[test]
fn the_background_check_has_a_damaged_snapshot_replaced() {
    run(async {
        let mut members = Members::new(1).await;
        members.stop(0).await;
        let path = members.snapshot(0);
        let mut bytes = std::fs::read(&path).unwrap();
        let key = bytes.windows(2).rposition(|part| part == b"k2").unwrap();
        bytes[key] ^= 1;
        std::fs::write(path, bytes).unwrap();
        members.setups[0].raft.scrub_bytes_per_second = 1 << 20;
        members.nodes[0] = members.started(0).await;
        let is_intact = || snapshot::verify_backup(&members.shared_disk(), &members.snapshot(0)).is_ok();
        assert!(!is_intact());
        eventually("there is an intact snapshot", is_intact).await;
        members.stop(0).await;
    });
}

#[test]
fn a_member_starts_with_a_bad_sector_in_any_small_file() {
    run(async {
        let mut members = Members::new(1).await;
        client(&members.net, &["client1"]).put("new", "1").await.unwrap();
        for name in ["identity", "journal", "ballast", "store/INDEX", "store/CURRENT", "store/LOST"] {
            members.stop(0).await;
            let path = members.path(0, name);
            if !path.exists() {
                std::fs::write(&path, [1; 28]).unwrap();
            }
            members.disk.heal();
            members.disk.fail([(path, 0)]);
            members.nodes[0] = members.started(0).await;
            members.are_ready().await;
            assert_eq!(members.node(0).lost_store(), None, "{name}");
            assert_eq!(client(&members.net, &["client1"]).get("new").await.unwrap().unwrap().value, "1");
        }
        members.stop(0).await;
    });
}

#[test]
fn a_value_is_found_in_a_snapshot_or_may_be_in_one_that_cannot_be_read() {
    run(async {
        let mut members = Members::new(1).await;
        let reader = members.node(0).reader().clone();
        let (file, versions) = (reader.value_files().1.iter().next().cloned().unwrap(), reader.versions().0);
        let search = |slot| {
            let row = versions.blocks.row(file.table.position(slot)).unwrap().unwrap();
            let mut wanted = vec![WantedValue::new(file.clone(), slot, row, None)];
            from_snapshots(&mut wanted, &members.shared_disk(), &members.path(0, "snapshots"));
            wanted.first().map(|value| value.may_be_here)
        };
        members.flip(0, &stored(1));
        assert_eq!(search(1), Some(false), "its copy there is damaged");
        members.disk.fail([(members.snapshot(0), 0)]);
        assert_eq!(search(1), Some(true));
        members.disk.heal();
        assert_eq!(search(2), None, "it is intact, in the same file");
        members.stop(0).await;
    });
}

#[test]
fn a_recovery_says_that_a_lost_value_may_be_in_a_file_that_cannot_be_read() {
    run(async {
        let mut members = Members::new(1).await;
        members.stop(0).await;
        let has_note = |recovery: Recovery| {
            assert_eq!(recovery.plan().lost.len(), 1, "{:?}", recovery.plan());
            recovery.plan().survivors[0]
                .damage
                .iter()
                .any(|line| line.contains("cannot be read, and may have"))
        };
        let copies = members.copies(0, "store/values", &stored(1));
        members.flip(0, &stored(1));
        assert!(!has_note(members.recovery()));
        members.disk.fail(copies);
        assert!(has_note(members.recovery()));
    });
}

#[test]
fn a_recovery_keeps_the_remains_of_lost_values() {
    run(async {
        let mut members = Members::new(1).await;
        members.flip(0, &stored(1));
        members.get(0, "k1").await.unwrap_err();
        members.is_repaired(0).await;
        members.stop(0).await;
        let mut recovery = members.recovery();
        recovery.accept_loss();
        recovery.apply(1, &mut |_| {}).unwrap();
        assert_eq!(RealDisk.list(&members.path(0, "store")).unwrap(), ["remains"]);
        assert_eq!(members.copies(0, "store/remains", &stored(1)).len(), 1);
    });
}

#[test]
fn a_recovery_takes_the_own_older_snapshot_unless_that_loses_an_entry() {
    run(async {
        let mut members = Members::new(2).await;
        // Proposed directly, the entry has no copy of the value that it needs.
        let update = Update { put: Put::new("k1", ""), keep_value: true, keep_lease: false };
        let body = CommandBody::Operate {
            stamp: None,
            caller: Caller::Cluster,
            operation: Operation::Update(update),
        };
        client(&members.net, &["client1", "client2"]).put("new", "1").await.unwrap();
        for at in 0..2 {
            let _ = members.node(at).raft().propose(Command::encode_body(0, &body)).await;
        }
        drop(members.node(1).raft().snapshot().await.unwrap());
        members.stop(1).await;
        members.stop(0).await;
        let dirs = [0, 1].map(|at| recovery::StoreDir(members.data_dir(at)));
        let prepared = raft::recovery::Prepared::new(&dirs, &mut |_| {}).unwrap();
        assert!(prepared.rebuilt.is_local() && prepared.plan.is_complete);
        drop(prepared);

        (0..2).for_each(|at| members.flip(at, &stored(1)));
        let prepared = raft::recovery::Prepared::new(&dirs, &mut |_| {}).unwrap();
        assert!(!prepared.rebuilt.is_local() && prepared.plan.skipped.is_empty());
    });
}

#[test]
fn a_backup_in_the_folder_restore_outlives_a_start_and_a_recovery() {
    run(async {
        let mut members = Members::new(1).await;
        let backup = members.path(0, "restore/backup.snap");
        std::fs::write(&backup, "the only copy").unwrap();
        members.restart(0).await;
        members.stop(0).await;
        members.recovery().apply(1, &mut |_| {}).unwrap();
        assert!(backup.exists());
    });
}

#[test]
fn an_interrupted_recovery_keeps_the_old_files_if_the_new_state_is_damaged() {
    run(async {
        let mut members = Members::new(1).await;
        members.stop(0).await;
        members.recovery().apply(1, &mut |_| {}).unwrap();
        let old = members.path(0, "logs/0000000000000001.wal");
        std::fs::create_dir(members.path(0, "logs")).unwrap();
        std::fs::write(&old, "not removed yet").unwrap();
        let new = snapshot::files(&members.shared_disk(), &restore_dir(&members.path(0, ""))).unwrap();
        members.disk.fail(new.into_iter().map(|path| (path, 0)));
        assert!(
            matches!(recovery::finish(&members.data_dir(0)), Err(RecoveryError::Snapshot(_))) && old.exists()
        );
        members.disk.heal();
        assert!(recovery::finish(&members.data_dir(0)).unwrap() && !old.exists());
    });
}

#[test]
fn a_recovered_cluster_does_not_contain_the_entries_that_a_member_has_cut_off() {
    run(async {
        let (mut members, new) = (Members::new(3).await, value(9, 100));
        client(&members.net, &["client1", "client2", "client3"]).put("new", new.clone()).await.unwrap();
        members
            .api(0)
            .data()
            .range(Range::of(KeyRange::Key("new".into())), Consistency::Linearizable)
            .await
            .unwrap();
        let last = members.node(0).reader().applied();
        for at in 0..3 {
            members.stop(at).await;
        }
        let (path, offset) = members.copies(0, "logs", &new).remove(0);
        let file = std::fs::File::options().write(true).open(path).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, &[!new[0]], offset as u64).unwrap();
        members.setups[0].kv.store = StoreKind::Memory(MemoryDisk::default());
        members.nodes[0] = members.started(0).await;
        members.stop(0).await;
        let is_contained =
            |kept| raft::recovery::is_contained(&recovery::StoreDir(members.data_dir(0)), kept).unwrap();
        assert!(!is_contained(LogId { index: last.index.prev(), ..last }));
        assert!(is_contained(LogId::new(last.term.0 + 9, last.index.0 + 9)));
    });
}

#[test]
fn a_self_healing_member_without_its_identity_does_not_ask_for_a_new_one() {
    run(async {
        let mut members = Members::new(1).await;
        members.stop(0).await;
        ["identity", "identity.copy"]
            .map(|name| std::fs::remove_file(members.path(0, name)))
            .into_iter()
            .for_each(Result::unwrap);
        let list = Arc::new(|| Err("the list must not be needed".to_owned()));
        let healing = Healing::new("a".to_owned(), list, &members.setups[0], environment(&members.net));
        let error = Box::pin(healing.start(&members.setups[0])).await.err().unwrap().to_string();
        assert!(error.contains("no identity file") && !members.path(0, "identity").exists(), "{error}");
    });
}

fn start_recovery(members: &Members, at: usize) -> StartRecovery {
    let setup = &members.setups[at];
    StartRecovery {
        dir: DataDir::new(Arc::new(RealDisk), setup.raft.data_dir.clone(), setup.kv.clone()),
        listen: setup.raft.listen.clone(),
        addresses: Vec::new(),
        peer: setup.raft.peer.clone(),
        environment: environment(&members.net),
        seed: 1,
    }
}

#[test]
fn forced_members_stay_one_cluster_if_one_of_them_has_no_state() {
    run(async {
        let mut members = Members::new(3).await;
        for at in 0..3 {
            members.stop(at).await;
        }
        for folder in ["store", "snapshots"] {
            std::fs::remove_dir_all(members.path(1, folder)).unwrap();
        }
        let force = async |at| {
            Box::pin(start_recovery(&members, at).run(Some(RecoveryRequest::Forced), |_| {})).await
        };
        assert_eq!(tokio::join!(force(0), force(1)), (Ok(false), Ok(false)));
    });
}

#[test]
fn the_released_steps_of_a_start_recover_once_and_guard_the_node() {
    run(async {
        let mut members = Members::new(1).await;
        let before = members.node(0).raft().cluster();
        members.stop(0).await;
        let setup = &members.setups[0];
        let recovery = start_recovery(&members, 0);
        let shown = std::cell::Cell::new(None);
        for recovers in [true, false] {
            let forced = recovery.run(Some(RecoveryRequest::Forced), |plan| shown.set(Some(plan.cluster)));
            assert_eq!(Box::pin(forced).await, Ok(recovers));
            assert_eq!(shown.take(), if recovers { before } else { None });
            let guard = Guard::new(&[], setup, environment(&members.net));
            let node = Box::pin(guard.start(setup)).await.unwrap();
            assert_ne!(node.raft().cluster(), before);
            node.raft().shutdown().await;
            assert_eq!(*Box::pin(guard.run(&node)).await, raft::node::StopReason::Shutdown);
            node.shutdown().await;
        }
    });
}

/// A stopped member with the key `new`, whose log is from before that write.
async fn with_older_log() -> Members {
    let mut members = Members::new(1).await;
    members.stop(0).await;
    testkit::files::copy_folder(&members.path(0, "logs"), &members.path(0, "older-logs"));
    members.nodes[0] = members.started(0).await;
    client(&members.net, &["client1"]).put("new", "1").await.unwrap();
    members.stop(0).await;
    assert_eq!(members.findings(), [""; 0]);
    std::fs::remove_dir_all(members.path(0, "logs")).unwrap();
    std::fs::rename(members.path(0, "older-logs"), members.path(0, "logs")).unwrap();
    members
}

#[test]
fn a_check_finds_a_log_that_is_older_than_the_store() {
    run(async {
        let findings = with_older_log().await.findings();
        assert!(matches!(&findings[..], [only] if only.contains("but the store shows")), "{findings:?}");
    });
}

#[test]
fn a_member_that_has_begun_its_quarantine_is_not_recovered() {
    run(async {
        let members = with_older_log().await;
        std::fs::create_dir(members.path(0, "removed.new")).unwrap();
        let refused = Recovery::prepare(&[members.data_dir(0)], &mut |_| {}).err().unwrap().to_string();
        assert!(refused.contains("has a folder removed.new"), "{refused}");
        let unchecked = recovery::check(&members.data_dir(0), &mut |_| {}, |_| {}).unwrap_err().to_string();
        assert_eq!(unchecked, refused);
    });
}

#[test]
fn a_check_finds_that_only_a_witness_is_left() {
    let dir = tempfile::tempdir().unwrap();
    let member = DataDir::new(Arc::new(RealDisk), dir.path().to_owned(), setup(dir.path(), 1, 1).kv);
    let check = || recovery::check(&member, &mut |_| {}, drop);
    assert!(matches!(check(), Err(RecoveryError::NoMember { .. })));
    std::fs::write(dir.path().join("history"), "").unwrap();
    assert!(check().unwrap()[0].what.contains("`history`"));
}

fn assert_needs_consent(members: &Members) {
    let recovery = members.recovery();
    assert!(recovery.plan().has_loss() && !recovery.plan().is_complete, "{:?}", recovery.plan());
    assert!(matches!(recovery.apply(1, &mut |_| {}), Err(RecoveryError::Loss)));
}

#[test]
fn a_recovery_gives_up_the_end_of_a_log_only_with_consent() {
    run(async {
        let mut members = Members::new(1).await;
        let client = client(&members.net, &["client1"]);
        for n in 10..20 {
            client.put("new", value(n, 400)).await.unwrap();
        }
        let last = members.node(0).reader().applied();
        members.stop(0).await;
        // Only the log has these writes, as after a crash.
        std::fs::remove_dir_all(members.path(0, "store")).unwrap();
        assert!(!members.recovery().plan().has_loss());

        let (path, offset) = members.copies(0, "logs", &value(16, 400)).remove(0);
        let file = std::fs::File::options().write(true).open(path).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, &[0; 4096], offset as u64).unwrap();
        assert!(members.recovery().plan().destroyed >= Some(last));
        assert_needs_consent(&members);

        // Without the log, nothing says how far it had come.
        std::fs::remove_dir_all(members.path(0, "logs")).unwrap();
        ["history", "history.copy"].iter().for_each(|name| _ = std::fs::remove_file(members.path(0, name)));
        let damage = members.recovery().plan().survivors[0].damage.join("\n");
        assert!(damage.contains("acknowledged writes after entry 9 may be lost"), "{damage}");
        assert_needs_consent(&members);
    });
}

#[test]
fn a_recovery_from_an_older_log_keeps_the_store_and_needs_consent() {
    run(async {
        let members = with_older_log().await;
        assert_needs_consent(&members);
        let mut recovery = members.recovery();
        assert_eq!(recovery.plan().last.revision, 5);
        recovery.accept_loss();
        recovery.apply(1, &mut |_| {}).unwrap();
    });
}

/// Gives the value files of a member, and their links, intact records of other values, as the same files of another cluster have.
fn put_foreign_files(members: &Members, at: usize) {
    let record = |n: u64| record::encode(Position { revision: n + 2, order: 0 }, &stored(n + 10));
    let foreign: Vec<u8> = (0..3).flat_map(record).collect();
    for folder in ["store/values", "snapshots/links"] {
        for (path, _) in members.copies(at, folder, &stored(0)) {
            assert_eq!(path.metadata().unwrap().len(), foreign.len() as u64);
            std::fs::write(path, &foreign).unwrap();
        }
    }
}

#[test]
fn a_value_file_of_another_cluster_is_found_by_a_check_a_recovery_and_a_start() {
    run(async {
        let mut members = Members::new(1).await;
        members.stop(0).await;
        put_foreign_files(&members, 0);
        let findings = members.findings();
        for state in ["is damaged", "is missing"] {
            let finding = format!("the value of \"k1\" (revision 3) {state}");
            assert!(findings.contains(&finding), "{findings:?}");
        }
        assert_eq!(members.recovery().plan().lost.len(), 3);

        members.nodes[0] = members.started(0).await;
        members.are_ready().await;
        eventually("the values count as lost", || members.node(0).reader().value_stats().lost_values == 3)
            .await;
        assert!(!is_temporary(&members.get(0, "k1").await.unwrap_err()));
        members.stop(0).await;
    });
}

#[test]
fn the_store_of_another_cluster_is_found_by_a_check_and_a_start() {
    run(async {
        // Neither cluster has an entry or a snapshot with a configuration. The own log is the longer one, except beside `ahead`.
        let stopped = async |id: u64, seed: u64, puts: u64| {
            let dir = tempfile::tempdir().unwrap();
            let mut setup = setup(dir.path(), id, id);
            setup.raft.members.retain(|member, _| member.0 == id);
            setup.raft.core.seed = seed;
            setup.raft.snapshot_entries = 1_000;
            let net = net();
            let node = Node::start(setup.clone(), environment(&net)).await.unwrap();
            for n in 0..puts {
                client(&net, &[&format!("client{id}")]).put(format!("k{n}"), seed.to_string()).await.unwrap();
            }
            node.shutdown().await;
            (setup, dir)
        };
        let (own, _own_dir) = stopped(1, 1, 5).await;
        let (ahead, _ahead_dir) = stopped(2, 2, 9).await;
        let refused = Node::start(NodeSetup { kv: ahead.kv, ..own.clone() }, environment(&net())).await;
        let refused = refused.err().unwrap().to_string();
        assert!(refused.contains("its store belongs to another cluster"), "{refused}");

        for other_id in [1, 2] {
            let (other, _other_dir) = stopped(other_id, 2, 1).await;
            let mixed = NodeSetup { kv: other.kv, ..own.clone() };
            let dir = DataDir::new(Arc::new(RealDisk), mixed.raft.data_dir.clone(), mixed.kv.clone());
            let findings = recovery::check(&dir, &mut |_| {}, drop).unwrap();
            assert!(findings.iter().any(|it| it.what.contains("another cluster")), "{findings:?}");
            let refused = Node::start(mixed, environment(&net())).await.err().unwrap().to_string();
            assert!(refused.contains("its store belongs to another cluster"), "{refused}");

            let [own_log, other_log, aside] = [
                own.raft.data_dir.join("logs"),
                other.raft.data_dir.join("logs"),
                other.raft.data_dir.join("aside"),
            ];
            let swap_logs = || {
                for (from, to) in [(&own_log, &aside), (&other_log, &own_log), (&aside, &other_log)] {
                    std::fs::rename(from, to).unwrap();
                }
            };
            swap_logs();
            let dir = DataDir::new(Arc::new(RealDisk), own.raft.data_dir.clone(), own.kv.clone());
            let findings = recovery::check(&dir, &mut |_| {}, drop).unwrap();
            assert!(
                findings.iter().any(|it| it.path == own_log && it.what.contains("another cluster")),
                "{findings:?}"
            );
            swap_logs();
        }

        let node = Node::start(own, environment(&net())).await.unwrap();
        node.shutdown().await;
    });
}
