//! An idle node frees space when the last reader of it has gone.

use super::*;
use crate::command::Caller;

/// Waits until `condition` holds.
async fn until(what: &str, condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            clock::sleep(&clock::RealClock, Duration::from_millis(5)).await;
        }
    };
    clock::timeout(&clock::RealClock, PATIENCE, waiting).await.expect(what);
}

#[test]
fn the_end_of_a_slow_read_frees_the_history_that_it_has_kept() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let mut setup = setup(dir.path(), 1, 1);
        setup.raft.checkpoint_bytes = 1;
        let node = Node::start(setup, environment(&net)).await.unwrap();
        formed(std::slice::from_ref(&node)).await;
        let client = client(&net, &["client1"]);
        client.put("key", vec![7; 10_000]).await.unwrap();
        let read = node.reader().pin_range(&Caller::Anonymous, all()).unwrap();
        client.delete(KeyRange::Key("key".into()), false).await.unwrap();
        client.compact(client.put("last", "1").await.unwrap()).await.unwrap();
        // Long enough for the last checkpoint and the cleanup after it.
        clock::sleep(&clock::RealClock, Duration::from_secs(1)).await;
        let files = || std::fs::read_dir(dir.path().join("n1/store/values")).map_or(0, Iterator::count);
        until("the value is in a file", || files() == 1).await;
        drop(read);
        until("the file is removed", || files() == 0).await;
        node.shutdown().await;
    });
}
