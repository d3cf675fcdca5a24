//! Backups and metrics.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use etcd::proto::etcdserverpb::auth_client::AuthClient;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use etcd::proto::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use kv::backup::BackupError;
use raft::clock::{Clock, RealClock};
use raft::disk::{RealDisk, SharedDisk};
use sha2::{Digest, Sha256};
use tonic::Code;

use super::auth::{authenticate, by};
use super::cluster::{Cluster, run};
use super::gateway::send;

fn put(key: impl Into<Vec<u8>>, value: Vec<u8>) -> pb::PutRequest {
    let key: Vec<u8> = key.into();
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn get(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

/// Saves a backup as etcd's clients do.
async fn save(cluster: &Cluster, file: &Path) {
    let mut client = MaintenanceClient::new(cluster.channel(1));
    let mut parts = client.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let (mut bytes, mut remaining) = (Vec::new(), None);
    while let Some(part) = parts.message().await.unwrap() {
        let expected = remaining.map(|remaining: u64| remaining - part.blob.len() as u64);
        assert!(expected.is_none_or(|expected| expected == part.remaining_bytes));
        remaining = Some(part.remaining_bytes);
        assert_eq!((part.header, part.version.as_str()), (None, "3.6.0"));
        bytes.extend_from_slice(&part.blob);
    }
    assert_eq!(remaining, Some(0));
    // etcd's tools check the sum, and look for one if the length is that of whole sectors and a sum.
    let (content, sum) = bytes.split_last_chunk::<32>().unwrap();
    assert_eq!(content.len() % 4096, 0);
    assert_eq!(&Sha256::digest(content)[..], sum);
    std::fs::write(file, bytes).unwrap();
}

#[test]
#[ignore = "ci tier"]
fn a_backup_has_etcds_format_and_can_be_restored() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut client = KvClient::new(cluster.channel(1));
        let lease = pb::LeaseGrantRequest { ttl: 600, id: 7 };
        LeaseClient::new(cluster.channel(1)).lease_grant(lease).await.unwrap();
        // Enough keys for three levels of pages, and values that are larger than a page.
        for n in 0..600 {
            let value = vec![b'v'; if n % 100 == 7 { 10_000 } else { 100 }];
            client.put(put(format!("key{n:03}"), value)).await.unwrap();
        }
        client.put(pb::PutRequest { lease: 7, ..put("leased", b"x".into()) }).await.unwrap();
        let gone = pb::DeleteRangeRequest { key: "key000".into(), ..Default::default() };
        client.delete_range(gone).await.unwrap();
        client.compact(pb::CompactionRequest { revision: 500, physical: false }).await.unwrap();
        super::auth::add_user(&cluster, "root", "root").await;
        AuthClient::new(cluster.channel(1)).auth_enable(pb::AuthEnableRequest {}).await.unwrap();
        let refused = MaintenanceClient::new(cluster.channel(1)).snapshot(pb::SnapshotRequest {}).await;
        assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);
        let root = by(&authenticate(&cluster, 1, "root", "rootpw").await.unwrap(), pb::AuthDisableRequest {});
        AuthClient::new(cluster.channel(1)).auth_disable(root).await.unwrap();

        let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(RealDisk) as SharedDisk);
        let file = dir.path().join("backup.db");
        save(&cluster, &file).await;
        assert!(etcd::database::is_database(&disk, &file));
        let found = etcd::database::inspect(&disk, &file).unwrap();
        assert_eq!((found.revision, found.compacted, found.keys, found.leases), (603, 500, 600, 1));
        let data_dir = dir.path().join("1");
        etcd::database::restore(&disk, &file, &data_dir, 0).unwrap();

        let mut bytes = std::fs::read(&file).unwrap();
        bytes[50_000] ^= 1;
        std::fs::write(&file, &bytes).unwrap();
        let damaged = etcd::database::inspect(&disk, &file).unwrap_err();
        assert!(matches!(damaged, BackupError::Damaged { .. }), "{damaged}");

        let restored = Cluster::restored(dir, 1).await;
        let mut client = KvClient::new(restored.channel(1));
        let large = client.range(get("key207")).await.unwrap().into_inner();
        assert_eq!((large.kvs[0].value.len(), large.kvs[0].mod_revision), (10_000, 209));
        assert_eq!(large.header.unwrap().revision, 603);
        let old = pb::RangeRequest { revision: 602, ..get("key000") };
        assert_eq!(client.range(old).await.unwrap().into_inner().count, 1);
        assert_eq!(client.range(get("key000")).await.unwrap().into_inner().count, 0);
        let revoke = pb::LeaseRevokeRequest { id: 7 };
        LeaseClient::new(restored.channel(1)).lease_revoke(revoke).await.unwrap();
        assert_eq!(client.range(get("leased")).await.unwrap().into_inner().count, 0);
        AuthClient::new(restored.channel(1)).auth_enable(pb::AuthEnableRequest {}).await.unwrap();
        authenticate(&restored, 1, "root", "rootpw").await.unwrap();
    });
}

// The file is from etcd 3.5: two keys with history, a lease, a compaction, and the users `root:rootpw` and `alice:alicepw`,
// with authentication enabled.
#[test]
fn a_backup_of_etcd_can_be_restored() {
    run(async {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/etcd-3.5.db");
        let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(RealDisk) as SharedDisk);
        for member in ["1", "2", "3"] {
            etcd::database::restore(&disk, &file, &dir.path().join(member), 1000).unwrap();
        }
        let cluster = Cluster::restored(dir, 3).await;
        let alice = authenticate(&cluster, 1, "alice", "alicepw").await.unwrap();
        for id in 1..=3 {
            let mut client = KvClient::new(cluster.channel(id));
            let found = client.range(by(&alice, get("a/1"))).await.unwrap().into_inner();
            let kv = &found.kvs[0];
            assert_eq!(
                (kv.value.as_ref(), kv.create_revision, kv.version, kv.lease),
                (&b"three"[..], 2, 3, 7)
            );
            assert_eq!(client.range(by(&alice, get("b"))).await.unwrap_err().code(), Code::PermissionDenied);
        }
        let newest =
            KvClient::new(cluster.channel(1)).put(by(&alice, put("a/2", b"x".into()))).await.unwrap();
        assert!(newest.into_inner().header.unwrap().revision > 1000);
    });
}

#[test]
fn an_alarm_that_was_raised_by_hand_refuses_puts_until_it_is_disarmed() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut client = MaintenanceClient::new(cluster.channel(1));
        let mut keys = KvClient::new(cluster.channel(1));
        let own = keys.put(put("a", b"1".into())).await.unwrap().into_inner().header.unwrap().member_id;
        let mut ask = async |action: AlarmAction, member_id| {
            let alarm = if action == AlarmAction::Get { pb::AlarmType::None } else { pb::AlarmType::Nospace };
            let request = pb::AlarmRequest { action: action.into(), member_id, alarm: alarm.into() };
            let answer = client.alarm(request).await?.into_inner();
            Ok::<_, tonic::Status>(answer.alarms.iter().map(|alarm| alarm.member_id).collect::<Vec<_>>())
        };
        assert_eq!(ask(AlarmAction::Activate, 0).await.unwrap(), [0]);
        assert_eq!(ask(AlarmAction::Activate, own).await.unwrap(), [own]);
        assert_eq!(ask(AlarmAction::Activate, 5).await.unwrap_err().code(), Code::NotFound);
        assert_eq!(ask(AlarmAction::Get, 0).await.unwrap(), [0, own]);
        let refused = keys.put(put("a", b"2".into())).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
        let address = cluster.address(1);
        let health = send(&address, "GET", "/health", "").await;
        assert_eq!(health, (503, r#"{"health":"false","reason":"ALARM NOSPACE"}"#.to_owned()));
        assert_eq!(send(&address, "GET", "/health?exclude=NOSPACE", "").await.0, 200);
        assert_eq!(ask(AlarmAction::Deactivate, 0).await.unwrap(), [0]);
        assert_eq!(ask(AlarmAction::Deactivate, own).await.unwrap(), [own]);
        assert_eq!(ask(AlarmAction::Deactivate, own).await.unwrap(), [0; 0]);
        keys.put(put("a", b"3".into())).await.unwrap();
    });
}

#[test]
fn a_member_can_be_saved_when_the_majority_is_lost() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        KvClient::new(cluster.channel(1)).put(put("a", b"1".into())).await.unwrap();
        for node in cluster.nodes.drain(1..) {
            node.shutdown().await;
        }
        let mut client = MaintenanceClient::new(cluster.channel(1));
        client.defragment(pb::DefragmentRequest {}).await.unwrap();
        // `etcdctl` waits for 5 s.
        let asked = RealClock.now();
        let hash = client.hash_kv(pb::HashKvRequest { revision: 0 }).await.unwrap().into_inner();
        assert!(RealClock.now().since(asked) < Duration::from_secs(4));
        assert_eq!(hash.hash_revision, 2);
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backup.db");
        save(&cluster, &file).await;
        let disk = Arc::new(RealDisk) as SharedDisk;
        assert_eq!(etcd::database::inspect(&disk, &file).unwrap().keys, 1);
    });
}

#[test]
fn defragmenting_answers_at_once() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut client = MaintenanceClient::new(cluster.channel(1));
        // Clients expect no header here, although every other response has one.
        assert_eq!(client.defragment(pb::DefragmentRequest {}).await.unwrap().into_inner().header, None);
    });
}

#[test]
fn metrics_have_etcds_names_and_the_values_of_this_member() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut client = KvClient::new(cluster.channel(1));
        client.put(put("a", b"1".into())).await.unwrap();
        client.put(put("a", b"2".into())).await.unwrap();
        client.put(put("", b"2".into())).await.unwrap_err();
        client.compact(pb::CompactionRequest { revision: 2, physical: false }).await.unwrap();
        let (status, text) = send(&cluster.address(1), "GET", "/metrics", "").await;
        assert_eq!(status, 200);
        let put = |code, count| {
            format!(
                r#"grpc_server_handled_total{{grpc_code="{code}",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}} {count}"#
            )
        };
        let (done, refused) = (put("OK", 2), put("InvalidArgument", 1));
        let expected = [
            "etcd_server_has_leader 1",
            "etcd_server_is_leader 1",
            "etcd_server_is_learner 0",
            "etcd_server_proposals_failed_total 0",
            "etcd_debugging_mvcc_current_revision 3",
            "etcd_debugging_mvcc_compact_revision 2",
            r#"etcd_server_version{server_version="3.7.0"} 1"#,
            "# TYPE etcd_disk_wal_fsync_duration_seconds histogram",
            "# TYPE etcd_server_leader_changes_seen_total counter",
            done.as_str(),
            refused.as_str(),
        ];
        for line in expected {
            assert!(text.lines().any(|found| found == line), "{line} is missing:\n{text}");
        }
    });
}

#[test]
fn the_keys_of_a_backup_reach_its_revision_also_after_a_restore() {
    run(async {
        let of_etcd = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/etcd-3.5.db");
        let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(RealDisk) as SharedDisk);
        etcd::database::restore(&disk, &of_etcd, &dir.path().join("1"), 1000).unwrap();
        let file = dir.path().join("second.db");
        let cluster = Cluster::restored(dir, 1).await;
        let root = by(&authenticate(&cluster, 1, "root", "rootpw").await.unwrap(), pb::AuthDisableRequest {});
        AuthClient::new(cluster.channel(1)).auth_disable(root).await.unwrap();
        save(&cluster, &file).await;
        let found = etcd::database::inspect(&disk, &file).unwrap();
        assert_eq!((found.revision, found.keys), (1008, 2));
        let bytes = std::fs::read(&file).unwrap();
        let deletion = [&1008_u64.to_be_bytes()[..], b"_", &[0; 8], b"t"].concat();
        for wanted in [&deletion[..], b"storageVersion3.6.0"] {
            assert!(bytes.windows(wanted.len()).any(|found| found == wanted), "{wanted:?}");
        }
    });
}

#[test]
fn the_leadership_can_be_moved_to_the_leader() {
    run(async {
        let cluster = Cluster::start(1).await;
        KvClient::new(cluster.channel(1)).put(put("a", Vec::new())).await.unwrap();
        let mut client = MaintenanceClient::new(cluster.channel(1));
        let before = client.status(pb::StatusRequest {}).await.unwrap().into_inner();
        let moved = client.move_leader(pb::MoveLeaderRequest { target_id: before.leader }).await.unwrap();
        assert_eq!(moved.into_inner().header.unwrap().raft_term, before.raft_term);
    });
}
