//! The upgrade of a data directory of fc3e643 survives a crash at every disk call.

#[path = "../../../kv/tests/released/harness.rs"]
mod harness;

use std::path::Path;
use std::sync::Arc;

use harness::{alone, assert_history, files, run, setup, unpack};
use kv::server::{Node, NodeError};
use kv::store::{MemoryDisk, StoreKind};
use raft::disk::{Disk, OpenMode};
use raft::node::Environment;
use raftkv_sim::disk::SimDisk;

/// A disk on which the files below `dir` are durable, below its root.
fn disk_with(dir: &Path) -> SimDisk {
    let disk = SimDisk::new(1);
    for (path, bytes) in files(dir).into_iter().filter(|(path, _)| !path.ends_with("db")) {
        let path = Path::new("/").join(path.strip_prefix(dir).unwrap());
        disk.create_dir_all(path.parent().unwrap()).unwrap();
        let file = disk.open(&path, OpenMode::CreateNew).unwrap();
        file.write_at(&bytes, 0).and_then(|()| file.sync_data()).unwrap();
        path.ancestors().skip(1).for_each(|dir| disk.sync_dir(dir).unwrap());
    }
    disk
}

async fn start(disk: &SimDisk) -> Result<Node, NodeError> {
    let mut setup = setup(Path::new("/"), 1, &alone());
    setup.kv.store = StoreKind::Memory(MemoryDisk::default());
    Box::pin(Node::start(setup, Environment { disk: Arc::new(disk.clone()), ..Environment::real() })).await
}

#[test]
#[ignore = "ci tier"]
fn a_member_is_upgraded_after_a_crash_at_any_call() {
    let dir = unpack("fc3e643/single");
    let old = disk_with(dir.path());
    let is_old = |path: &Path| path.starts_with("/n1/logs") || path.starts_with("/n1/snapshots");
    for calls in 0.. {
        let disk = old.durable_image();
        disk.set_crash_after(calls);
        if run(start(&disk)).is_ok() {
            return assert!(calls > 50, "only {calls} calls");
        }
        assert!(disk.is_off(), "it failed before call {calls}");
        // After a kill, the next start sees files that are not durable yet. The power fails soon after.
        let killed = disk.process_crash_image();
        killed.set_crash_after(calls % 16);
        drop(run(start(&killed)));
        killed.power_off();
        for image in [disk.durable_image(), disk.power_loss_image(calls), killed.power_loss_image(calls)] {
            let has = |name: &str| image.exists(&Path::new("/n1").join(name)).unwrap();
            if !has("upgrade-format-1.ready") && !has("upgrade-format-1.done") {
                for (path, _) in old.files().iter().filter(|(path, _)| is_old(path)) {
                    assert!(
                        image.content(path).ok() == old.content(path).ok(),
                        "{calls}: {path:?} has changed"
                    );
                }
            }
            run(async {
                let node = start(&image).await.unwrap_or_else(|error| panic!("after {calls} calls: {error}"));
                assert_history(&node, &dir.path().join("history")).await;
            });
            let left: Vec<_> = image
                .files()
                .into_iter()
                .filter(|(path, _)| format!("{path:?}").contains("upgrade"))
                .collect();
            assert_eq!(left, [], "after {calls} calls");
        }
    }
}
