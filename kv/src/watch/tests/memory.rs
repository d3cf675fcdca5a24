//! What watches and short commands keep in memory.

use super::*;
use crate::command::{Range, Update};
use crate::state_machine::cost::Cost;
use crate::watch::large::{PartError, Report, RevisionParts};

const VALUE_BYTES: usize = 256 << 10;

/// A member with so many large values.
fn filled(keys: usize) -> Member {
    fill(Member::new(32 << 20), keys)
}

fn fill(mut member: Member, keys: usize) -> Member {
    (0..keys).for_each(|key| _ = member.put(&format!("k{key:02}"), &"v".repeat(VALUE_BYTES)));
    member
}

fn with_previous(member: &Member, from: Option<Revision>) -> Watcher {
    member.hub.watch(&WatchRequest { from, prev_kv: true, ..WatchRequest::new(all()) })
}

#[test]
fn previous_pairs_count_toward_the_size_of_a_batch() {
    run(async {
        let mut member = filled(40);
        let live = with_previous(&member, None);
        let revisions: Vec<_> =
            (0..40).map(|key| member.apply(Operation::DeleteRange(delete(&format!("k{key:02}"))))).collect();
        // The hub passes the deletions on before the second watcher begins.
        clock::sleep(&TestClock, Duration::from_secs(1)).await;
        assert!(member.worker.0.load(Ordering::Relaxed) >= 3, "10 MiB of previous pairs are read in steps");
        let past = member.hub.watch(&WatchRequest {
            from: Some(revisions[0]),
            prev_kv: true,
            no_put: true,
            ..WatchRequest::new(all())
        });
        for mut watcher in [live, past.sharing(&PastReads::default())] {
            let mut seen = Vec::new();
            while seen.len() < revisions.len() {
                let batch = watcher.next().await.unwrap();
                assert!(batch.events().count() <= 4, "{} events in a batch", batch.events().count());
                assert!(
                    batch.events().all(|event| event.prev_kv.as_ref().unwrap().value.len() == VALUE_BYTES)
                );
                seen.extend(batch.events().map(|event| event.kv.mod_revision));
            }
            assert_eq!(seen, revisions);
        }
    });
}

/// A member whose logs are too small for the deletion of its 20 values.
fn too_full() -> Member {
    fill(Member::new(1 << 20), 20)
}

fn delete_all(member: &mut Member) -> Revision {
    member.apply(Operation::DeleteRange(DeleteRange { range: all(), prev_kv: false }))
}

/// A line for each event, with the size of its previous value.
fn lines(events: &[WatchEvent]) -> Bytes {
    let previous = |event: &WatchEvent| event.prev_kv.as_ref().map_or(0, |pair| pair.value.len());
    events.iter().map(|event| format!("{} {}\n", text(event), previous(event))).collect::<String>().into()
}

fn deletions(revision: Revision) -> String {
    (0..20).map(|key| format!("{revision} k{key:02} {VALUE_BYTES}\n")).collect()
}

async fn measured(watcher: &mut Watcher) -> RevisionParts {
    let Report::Large(large) = watcher.next_report().await.unwrap() else { panic!("it is in memory") };
    assert!(watcher.position() < large.revision && watcher.progress().is_none());
    watcher.measure(large, lines, usize::MAX).await.unwrap()
}

#[test]
fn a_large_revision_comes_in_parts_also_through_a_compaction() {
    run(async {
        let mut member = too_full();
        let mut live = with_previous(&member, None);
        let mut small = member.watch(KeyRange::Key("k07".into()), None);
        let before = member.put("other", "");
        member.apply(Operation::DeleteRange(delete("other")));
        assert_eq!(events(&mut live).await.unwrap().len(), 2);
        let revision = delete_all(&mut member);
        let of_live = measured(&mut live).await;
        let after = member.put("a", "1");
        // The hub passes that on before it leaves the memory.
        clock::sleep(&TestClock, Duration::from_secs(1)).await;
        member.checkpoint();
        let mut past = with_previous(&member, Some(before));
        assert_eq!(past.next().await.unwrap().through, revision - 1);
        let of_past = measured(&mut past).await;

        member.apply(Operation::Compact { revision: after });
        member.checkpoint();
        for (mut parts, mut watcher) in [(of_live, live), (of_past, past)] {
            let expected = deletions(revision);
            assert_eq!((parts.events_left(), parts.bytes_left()), (20, expected.len()));
            for line in expected.split_inclusive('\n') {
                assert_eq!(parts.next().await.unwrap().unwrap(), line);
            }
            assert_eq!(parts.next().await, Ok(None));
            assert_eq!(events(&mut watcher).await.unwrap(), [format!("{after} a=1")]);
        }
        assert_eq!(
            events(&mut small).await.unwrap(),
            [format!("{revision} k07")],
            "its event fits into its log"
        );
    });
}

#[test]
fn a_large_revision_that_is_read_for_too_long_is_never_completed_wrongly() {
    run(async {
        for (later, error) in [(0, None), (1, Some(PartError::Changed))] {
            let mut member = too_full();
            let revision = delete_all(&mut member);
            let mut parts = measured(&mut with_previous(&member, Some(revision))).await;
            parts.next().await.unwrap();
            clock::sleep(&TestClock, Duration::from_secs(301)).await;
            // A compaction at the revision itself takes the previous pairs.
            member.apply(Operation::Compact { revision: revision - 1 + later });
            let ended = loop {
                match parts.next().await {
                    Ok(Some(_)) => {}
                    ended => break ended.err(),
                }
            };
            assert_eq!((ended, parts.bytes_left() > 0), (error, error.is_some()));
        }
    });
}

#[test]
fn equal_watchers_share_the_parts_of_a_large_revision() {
    run(async {
        let mut member = too_full();
        let revision = delete_all(&mut member);
        let mut first = measured(&mut with_previous(&member, Some(revision))).await;
        let mut second = measured(&mut with_previous(&member, Some(revision))).await;
        while let Some(part) = first.next().await.unwrap() {
            assert_eq!(part.as_ptr(), second.next().await.unwrap().unwrap().as_ptr());
        }
    });
}

#[test]
fn a_watcher_in_the_same_process_gets_a_large_revision_whole() {
    run(async {
        let mut member = too_full();
        let mut watcher = with_previous(&member, None);
        let revision = delete_all(&mut member);
        let batch = watcher.next().await.unwrap();
        assert_eq!(lines(&batch.events().cloned().collect::<Vec<_>>()), deletions(revision));
        assert_eq!((batch.through, watcher.position()), (revision, revision));
    });
}

#[test]
fn a_watcher_that_is_not_polled_holds_no_page_and_blocks_no_other() {
    run(async {
        let member = filled(20);
        let connection = PastReads::default();
        let watcher = |key: usize| {
            member
                .watch(KeyRange::Key(format!("k{key:02}").into()), Some(1))
                .sharing(&connection.for_stream())
        };
        let with_previous = |key: usize| {
            let range = KeyRange::From(format!("k{key:02}").into());
            let request = WatchRequest { from: Some(1), prev_kv: true, ..WatchRequest::new(range) };
            member.hub.watch(&request).sharing(&connection.for_stream())
        };
        let mut watchers: Vec<_> = (0..20).map(with_previous).collect();
        let mut stalled: Vec<_> = watchers.iter_mut().map(|watcher| Box::pin(watcher.next())).collect();
        for next in &mut stalled {
            assert!(futures_util::FutureExt::now_or_never(next.as_mut()).is_none());
            clock::sleep(&TestClock, Duration::from_secs(1)).await;
        }
        assert_eq!(watcher(0).next().await.unwrap().events().count(), 1);
        let reads = member.worker.0.load(Ordering::Relaxed);
        let first = stalled.remove(0).await.unwrap();
        assert_eq!(first.events().next().unwrap().kv.key, "k00");
        assert_eq!(member.worker.0.load(Ordering::Relaxed), reads + 1, "its page had left the cache");
    });
}

#[test]
fn the_rows_of_short_commands_count_as_unsaved() {
    run(async {
        let mut member = filled(1);
        (0..100).for_each(|key| _ = member.put(&format!("{key:01000}"), ""));
        let keep = Update { put: put("k00", ""), keep_value: true, keep_lease: false };
        let all = DeleteRange { range: all(), prev_kv: false };
        for (operation, bytes) in
            [(Operation::Update(keep), VALUE_BYTES), (Operation::DeleteRange(all), 100_000)]
        {
            member.checkpoint();
            member.apply(operation);
            let unsaved = member.machine.unsaved_bytes() as usize;
            assert!((bytes..bytes + 10_000).contains(&unsaved), "{unsaved} for {bytes}");
        }
    });
}

#[test]
fn the_cost_of_a_command_is_known_before_it_is_applied() {
    run(async {
        let mut member = filled(8);
        let reader = member.reader.clone();
        let values = |steps: Vec<TxnOperation>| {
            let cost =
                reader.cost(&Operation::Txn(Txn { compares: vec![], success: vec![], failure: steps }));
            (cost.answer_bytes / VALUE_BYTES, cost.rewrites)
        };
        let read = |range| TxnOperation::Range(range);
        assert_eq!(reader.cost(&Operation::Put(put("k00", "v"))), Cost::default());
        assert_eq!(
            values(vec![read(Range::of(all())), read(Range { limit: 2, ..Range::of(all()) })]),
            (10, 0)
        );
        assert_eq!(values(vec![read(Range { revision: Some(4), ..Range::of(all()) })]), (3, 0));
        assert_eq!(values(vec![read(Range { keys_only: true, ..Range::of(all()) })]), (0, 0));
        let keep =
            Update { put: Put { prev_kv: true, ..put("k00", "") }, keep_value: true, keep_lease: false };
        assert_eq!(values(vec![TxnOperation::Update(keep)]), (1, 1));
        (0..2_048).for_each(|key| _ = member.put(&format!("a{key}"), ""));
        assert!(values(vec![read(Range::of(all()))]).0 >= 8, "too many keys to look at count as large");
    });
}
