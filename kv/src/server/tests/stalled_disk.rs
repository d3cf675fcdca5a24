//! A leader whose disk stalls transfers the leadership. Its clients must continue with the new leader.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use raft::blocking::{Blocking, RealBlocking, Worker};
use raft::clock::RealClock;
use testkit::faulty_disk::FaultyDisk;

use super::*;

const CLIENTS: u64 = 8;
/// Longer than the test, so that no client succeeds only because a request timed out.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// Waits until `condition` holds. Returns false if it does not hold in time.
async fn eventually(condition: impl Fn() -> bool) -> bool {
    let waiting = async {
        while !condition() {
            clock::sleep(&RealClock, Duration::from_millis(5)).await;
        }
    };
    clock::timeout(&RealClock, PATIENCE, waiting).await.is_ok()
}

/// Writes until `stop` is set, and counts the acknowledged writes.
async fn write(client: Client, acknowledged: Arc<AtomicU64>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::SeqCst) {
        if client.put("k", "v").await.is_ok() {
            acknowledged.fetch_add(1, Ordering::SeqCst);
        }
    }
}

#[test]
fn clients_continue_when_the_leaders_disk_stalls() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let disks: Vec<FaultyDisk> = (0..3).map(|_| FaultyDisk::default()).collect();
        let starting = (1..).zip(&disks).map(|(id, disk)| {
            let disk = Arc::new(disk.clone());
            tokio::spawn(Node::start(setup(dir.path(), id, 3), Environment { disk, ..environment(&net) }))
        });
        let mut nodes = Vec::new();
        for node in starting.collect::<Vec<_>>() {
            nodes.push(node.await.unwrap().unwrap());
        }
        let stop = Arc::new(AtomicBool::new(false));
        let counts: Vec<Arc<AtomicU64>> = (0..CLIENTS).map(|_| Arc::default()).collect();
        let writers: Vec<_> = (0..)
            .zip(&counts)
            .map(|(seed, count)| {
                let options =
                    ClientOptions { request_timeout: REQUEST_TIMEOUT, seed, ..ClientOptions::default() };
                let endpoints = ["client1", "client2", "client3"];
                let client =
                    Client::new(Arc::new(RealClock), environment(&net).net, endpoints, options).unwrap();
                tokio::spawn(write(client, Arc::clone(count), Arc::clone(&stop)))
            })
            .collect();
        let all_beyond = |before: &[u64]| {
            counts.iter().zip(before).all(|(count, before)| count.load(Ordering::SeqCst) > before + 1)
        };
        assert!(eventually(|| all_beyond(&[0; CLIENTS as usize])).await, "the clients cannot write");

        let leads = |node: &&Node| node.raft().leadership().borrow().established;
        let old = nodes.iter().find(leads).unwrap().raft().id();
        let disk = &disks[old.0 as usize - 1];
        disk.stall(true);
        let has_successor = || nodes.iter().filter(leads).any(|node| node.raft().id() != old);
        let is_handed_over = eventually(has_successor).await;
        let before: Vec<u64> = counts.iter().map(|count| count.load(Ordering::SeqCst)).collect();
        let go_on = eventually(|| all_beyond(&before)).await;
        disk.stall(false);
        stop.store(true, Ordering::SeqCst);
        for writer in writers {
            writer.await.unwrap();
        }
        for node in nodes {
            node.shutdown().await;
        }
        assert!(is_handed_over, "the leader did not transfer the leadership");
        assert!(go_on, "there is a new leader, but the clients still wait for the old one");
    });
}

#[test]
fn founders_do_not_wait_until_the_first_one_has_created_its_files() {
    run(async {
        let (net, dir, stall) = (net(), tempfile::tempdir().unwrap(), FaultyDisk::default());
        stall.stall(true);
        let blocking = Arc::new(StalledLog(stall.clone()));
        let first =
            tokio::spawn(Node::start(setup(dir.path(), 1, 3), Environment { blocking, ..environment(&net) }));
        let others = [2, 3].map(|id| Node::start(setup(dir.path(), id, 3), environment(&net)));
        let others = clock::timeout(&RealClock, PATIENCE, futures_util::future::try_join_all(others)).await;
        stall.stall(false);
        let mut nodes = others.expect("the others start").unwrap();
        nodes.push(first.await.unwrap().unwrap());
        formed(&nodes).await;
    });
}

/// Holds up the worker that creates and writes the log.
struct StalledLog(FaultyDisk);

impl Blocking for StalledLog {
    fn worker(&self, name: &'static str) -> Arc<dyn Worker> {
        let (worker, stall) = (RealBlocking.worker(name), self.0.clone());
        if name == "wal" {
            worker.submit(Box::new(move || stall.wait()));
        }
        worker
    }
}
