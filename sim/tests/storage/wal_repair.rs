//! Recovery of a damaged log. Before anything is truncated, the log durably records where it ended. It
//! keeps this record of the damage until it has reached that point again.

use raft::core::{Damage, Entry, HardState, Index, LogId, Payload, Term};
use raft::wal::{Recovered, Retain, Wal, WalError};
use raftkv_sim::disk::SimDisk;

use crate::storage::model::{
    Op, TINY, append, closed_log, create, cut, dir, new_disk, open, segments, shared, vote,
};

const HEADER_BYTES: u64 = 512;

fn overwrite(disk: &SimDisk, path: &std::path::Path, from: u64, bytes: usize) {
    disk.damage(path, from, &vec![0x5a; bytes]).unwrap();
}

fn reopen(disk: &SimDisk) -> (Wal, Recovered) {
    open(shared(disk), &dir(), TINY).unwrap()
}

/// The former end of the log, if it knows that it lost entries.
fn former_end(recovered: &Recovered) -> Option<LogId> {
    recovered.damage.map(|damage| damage.last)
}

/// Whether two recoveries found the same log. Does not compare `fault`, which only the first recovery reports.
fn is_same_log(a: &Recovered, b: &Recovered) -> bool {
    let Recovered { hard_state, prev, entries, damage, .. } = a;
    (*hard_state, *prev, entries, *damage) == (b.hard_state, b.prev, &b.entries, b.damage)
}

/// Damages each segment in several ways. Each time, recovery crashes at every disk call and loses random unsynced
/// changes. The next recovery must give the same result.
#[test]
#[ignore = "ci tier"]
fn recovery_is_idempotent() {
    let (disk, model) = closed_log(&[vote(), append(5, 100), Op::Sync, cut(2, 4, 90), append(3, 80), vote()]);
    let paths = segments(&disk);
    assert!(paths.len() >= 3, "{paths:?}");
    let mut repaired = 0;
    for path in &paths {
        for (from, bytes) in [(0, 500), (HEADER_BYTES, 1), (HEADER_BYTES + 150, 60)] {
            let damaged = disk.durable_image();
            overwrite(&damaged, path, from, bytes);
            let first = reopen(&damaged.process_crash_image()).1;
            assert_eq!(first.hard_state, model.now().hard_state);
            repaired += usize::from(first.damage.is_some());
            for k in 0.. {
                let image = damaged.process_crash_image();
                image.set_crash_after(k);
                let done = open(shared(&image), &dir(), TINY).is_ok();
                for loss_seed in 0..8 {
                    let context = format!("{} from {from}, call {k}, power loss {loss_seed}", path.display());
                    let again = reopen(&image.power_loss_image(loss_seed)).1;
                    assert!(is_same_log(&again, &first), "{context}: {again:?}\nbut first {first:?}");
                }
                if done {
                    break;
                }
            }
        }
    }
    assert!(repaired > 5, "only {repaired} kinds of damage lost entries");
}

/// The record of the damage survives crashes, new segments and compaction. It disappears when the log has reached its
/// former end again.
#[test]
fn the_recorded_damage_stays_until_the_log_has_caught_up() {
    let (disk, model) = closed_log(&[vote(), append(12, 100)]);
    let whole = model.now().clone();
    overwrite(&disk, &segments(&disk)[1], HEADER_BYTES + 10, 1);
    let (mut wal, recovered) = reopen(&disk);
    let end = Some(whole.last());
    assert_eq!(former_end(&recovered), end);
    assert!(recovered.entries.len() < 8, "{recovered:?}");
    let kept = recovered.entries.len();
    for entry in &whole.entries[kept..whole.entries.len() - 1] {
        wal.append(None, std::slice::from_ref(entry)).unwrap();
        wal.sync().unwrap();
        assert_eq!(former_end(&reopen(&disk.durable_image()).1), end, "at {}", entry.log_id());
    }
    wal.compact(Index(kept as u64)).unwrap();
    assert_eq!(former_end(&reopen(&disk.durable_image()).1), end, "compaction must keep it");
    wal.append(None, &whole.entries[whole.entries.len() - 1..]).unwrap();
    assert_eq!(former_end(&reopen(&disk.durable_image()).1), end, "the last entry is not durable yet");
    wal.sync().unwrap();
    let again = reopen(&disk.durable_image()).1;
    assert_eq!((former_end(&again), again.entries.last()), (None, whole.entries.last()));
}

/// An entry of a later leader clears the record. A snapshot clears it only if it reaches the log's former end.
#[test]
fn a_later_log_or_snapshot_clears_the_recorded_damage() {
    let (disk, model) = closed_log(&[vote(), append(12, 100)]);
    let end = model.now().last();
    overwrite(&disk, &segments(&disk)[1], HEADER_BYTES + 10, 1);
    drop(reopen(&disk));
    let later = |index| Entry { term: Term(end.term.0 + 1), index: Index(index), payload: Payload::Noop };

    let image = disk.durable_image();
    let (mut wal, recovered) = reopen(&image);
    let next = recovered.entries.len() as u64;
    wal.append(None, &[later(next)]).unwrap();
    wal.sync().unwrap();
    assert_eq!(former_end(&reopen(&image.durable_image()).1), None, "the log of a later leader");

    for (prev, left) in [
        (LogId { index: Index(end.index.0 - 1), ..end }, Some(end)),
        (end, None),
        (later(next).log_id(), None),
    ] {
        let image = disk.durable_image();
        let (mut wal, _) = reopen(&image);
        let hard_state = HardState { term: prev.term, voted_for: None };
        wal.reset(prev, Some(hard_state), None).unwrap();
        assert_eq!(former_end(&reopen(&image.durable_image()).1), left, "a snapshot up to {prev}");
    }
}

/// The log is damaged again before it has reached its former end. The recorded end must not move back, even if the
/// segment that contains it is damaged.
#[test]
fn a_log_can_be_damaged_twice() {
    let (disk, model) = closed_log(&[vote(), append(12, 100)]);
    let whole = model.now().clone();
    overwrite(&disk, &segments(&disk)[1], HEADER_BYTES + 10, 1);
    let (mut wal, recovered) = reopen(&disk);
    let kept = recovered.entries.len();
    for entry in &whole.entries[kept..kept + 3] {
        wal.append(None, std::slice::from_ref(entry)).unwrap();
        wal.sync().unwrap();
    }
    wal.mark_synced().unwrap();
    let newest = segments(&disk).pop().unwrap();
    for at in [10, 200, HEADER_BYTES + 5] {
        let image = disk.durable_image();
        overwrite(&image, &newest, at, 1);
        let (_, again) = reopen(&image);
        assert_eq!(former_end(&again), Some(whole.last()), "damage at {at}: {again:?}");
        assert_eq!(again.hard_state, whole.hard_state);
    }
}

/// A node that lost its vote must never vote again. So the log refuses to open, reports the reason, and changes
/// nothing.
#[test]
fn a_lost_vote_is_fatal() {
    let (disk, _) = closed_log(&[vote(), append(3, 50)]);
    let path = segments(&disk).pop().unwrap();
    let image = disk.durable_image();
    overwrite(&image, &path, 0, HEADER_BYTES as usize);
    for _ in 0..2 {
        let error = open(shared(&image), &dir(), TINY).unwrap_err();
        assert!(
            matches!(&error, WalError::Corrupt { path: named, offset: 0, .. } if *named == path),
            "{error}"
        );
        let text = error.to_string();
        assert!(text.contains("term and vote are lost") && text.contains("new id"), "{text}");
    }
}

/// If the caller does not allow a repair, because no other node has the lost entries, the log stays unchanged.
#[test]
fn an_unrepairable_log_is_not_changed() {
    let (disk, _) = closed_log(&[vote(), append(12, 100)]);
    overwrite(&disk, &segments(&disk)[1], HEADER_BYTES + 10, 1);
    let before: Vec<_> = segments(&disk).iter().map(|path| disk.content(path).unwrap()).collect();
    let refused = Wal::open_if(
        shared(&disk),
        &dir(),
        crate::storage::model::IDENTITY,
        TINY,
        Retain::default(),
        |_, _| false,
    )
    .unwrap_err();
    assert!(matches!(refused, WalError::Corrupt { .. }), "{refused}");
    let after: Vec<_> = segments(&disk).iter().map(|path| disk.content(path).unwrap()).collect();
    assert!(before == after, "the log was changed");
}

/// The longest lease that the log ever contained is known even after damage.
#[test]
fn the_longest_lease_survives_damage() {
    use raft::core::{Configuration, Lease, NodeId};
    let leased = |index, lease_ms| {
        let lease = (lease_ms > 0).then_some(Lease { duration_ms: lease_ms, drift_ppm: 0 });
        let configuration = Configuration { lease, ..Configuration::of_voters([NodeId(1)]) };
        Entry { term: Term(1), index: Index(index), payload: Payload::Configuration(configuration) }
    };
    let disk = new_disk(1);
    let mut wal = create(shared(&disk), &dir(), TINY).unwrap();
    for (index, lease_ms) in [(1, 0), (2, 700), (3, 20), (4, 0)] {
        wal.append(None, &[leased(index, lease_ms)]).unwrap();
        wal.sync().unwrap();
    }
    wal.mark_synced().unwrap();
    overwrite(&disk, &segments(&disk)[0], HEADER_BYTES + 5, 1);
    let (mut wal, recovered) = reopen(&disk);
    assert_eq!(recovered.damage, Some(Damage { last: LogId::new(1, 4), lease_ms: 700 }));

    // A snapshot brings a longer lease, which was never in this log.
    let Payload::Configuration(configuration) = leased(7, 900).payload else { panic!() };
    let hard_state = HardState { term: Term(1), voted_for: None };
    wal.reset(LogId::new(1, 8), Some(hard_state), Some((Index(7), configuration))).unwrap();
    wal.append(None, &[leased(9, 30), leased(10, 0)]).unwrap();
    wal.mark_synced().unwrap();
    overwrite(&disk, &segments(&disk)[0], HEADER_BYTES + 5, 1);
    let (_, recovered) = reopen(&disk);
    assert_eq!(recovered.damage, Some(Damage { last: LogId::new(1, 10), lease_ms: 900 }));
}
