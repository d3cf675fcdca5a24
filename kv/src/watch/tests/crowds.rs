//! Very many watchers. Time stands still in these tests, so no watcher may wait for a timer.

use std::sync::Arc;

use tokio::task::yield_now;

use super::*;

/// Starts watchers of all keys that each take `revisions`. Counts their batches.
async fn crowd(member: &Member, watchers: usize, revisions: usize) -> Arc<AtomicUsize> {
    crowd_of(member, std::iter::repeat_n(all(), watchers), revisions).await
}

async fn crowd_of(
    member: &Member,
    ranges: impl Iterator<Item = KeyRange>,
    revisions: usize,
) -> Arc<AtomicUsize> {
    let batches = Arc::new(AtomicUsize::new(0));
    for range in ranges {
        let (mut watcher, batches) = (member.watch(range, None), batches.clone());
        tokio::spawn(async move {
            let mut seen = 0;
            while seen < revisions {
                seen += watcher.next().await.map_or(revisions, |batch| batch.events().count());
                batches.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    clock::sleep(&TestClock, Duration::from_millis(1)).await;
    batches
}

/// Lets the other tasks run once. Returns how many batches they have taken.
async fn step(batches: &AtomicUsize) -> usize {
    let before = batches.load(Ordering::Relaxed);
    yield_now().await;
    batches.load(Ordering::Relaxed) - before
}

#[test]
fn another_task_runs_after_each_few_batches_and_no_rate_limits_them() {
    for (watchers, groups, value_bytes) in [(10_000, 1, 1), (1_000, 1, 200 << 10), (1_000, 1_000, 200 << 10)]
    {
        run(async {
            let mut member = Member::new(1 << 30);
            let ranges = (0..watchers).map(|number| KeyRange::From((number % groups).to_string().into()));
            let batches = crowd_of(&member, ranges, 1).await;
            member.put("a", &"v".repeat(value_bytes));
            let mut steps = Vec::new();
            while batches.load(Ordering::Relaxed) < watchers {
                steps.push(step(&batches).await);
                assert!(steps.len() < 2 * watchers, "the watchers wait for something else");
            }
            assert!(steps.iter().all(|taken| *taken <= 64), "at most two rounds: {steps:?}");
            // The first round does not know how large its batches are.
            assert!(value_bytes == 1 || steps[10..].iter().all(|taken| *taken <= 4), "{steps:?}");
        });
    }
}

#[test]
fn watchers_get_fewer_and_larger_batches_while_others_are_busy() {
    run(async {
        let mut member = Member::new(1 << 20);
        let batches = crowd(&member, 5_000, 100).await;
        for value in 0..100 {
            member.put("a", &value.to_string());
            yield_now().await;
        }
        clock::sleep(&TestClock, Duration::from_millis(1)).await;

        assert!((5_000..2 * 5_000).contains(&batches.load(Ordering::Relaxed)), "{batches:?}");
    });
}

#[test]
fn a_watcher_waits_neither_for_a_crowd_nor_for_a_client_that_does_not_read() {
    run(async {
        let mut member = Member::new(1 << 20);
        let [mut stuck, mut watcher] = [(); 2].map(|()| member.watch(KeyRange::Key("lock".into()), None));
        let batches = crowd(&member, 10_000, 1).await;
        member.put("a", "");
        while step(&batches).await == 0 {}
        member.put("lock", "free");
        let mut unread = Box::pin(stuck.next());
        assert!(futures_util::FutureExt::now_or_never(unread.as_mut()).is_none());
        assert_eq!(watcher.next().await.unwrap().events().count(), 1);
        assert!(batches.load(Ordering::Relaxed) < 500, "{batches:?}");
    });
}

#[test]
fn watchers_that_wait_for_their_turns_learn_of_the_stop() {
    run(async {
        let mut member = Member::new(1 << 20);
        let batches = crowd(&member, 1_000, 2).await;
        member.put("a", "");
        while step(&batches).await == 0 {}
        let served = batches.load(Ordering::Relaxed);
        member.hub.stop();
        drop(member);
        clock::sleep(&TestClock, Duration::from_millis(1)).await;
        assert_eq!(batches.load(Ordering::Relaxed), served + 1_000);
    });
}
