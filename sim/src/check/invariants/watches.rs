//! Watches: a client gets every change in its range exactly once (§6.3), in the order of the log.
//!
//! That includes changes of leader, reconnects to other members, snapshots and compaction. Only history that has been
//! compacted may be missing, and then the watch must say so.

use std::collections::{BTreeMap, BTreeSet};

use crate::explain::Site;
use crate::report::{Failure, Witness};

/// A change of a key: its revision, the key, and the new value unless the key was deleted.
pub type Change = (u64, String, Option<String>);

/// The changes of all keys in the store's own history: the revisions and values of each key.
pub type History = BTreeMap<String, Vec<(u64, Option<String>)>>;

/// The reports of all watches in a run.
#[derive(Default)]
pub struct Watches {
    all: BTreeMap<u16, Watch>,
}

#[derive(Default)]
struct Watch {
    first_key: String,
    last_key: String,
    /// The revisions that the watch had to report so far: each range includes its start, but not its end.
    covered: Vec<(u64, u64)>,
    seen: Vec<Change>,
    /// The values before each change, if the watch asks for them.
    previous: Vec<Change>,
    /// Who gave each answer and when, with the first revision that the watch needed then.
    answers: Vec<(u64, Site)>,
}

impl Watch {
    fn next(&self) -> u64 {
        self.covered.last().map_or(0, |(_, end)| *end)
    }

    /// The answer that should have contained this revision.
    fn site(&self, revision: u64) -> Site {
        let answer = self.answers.iter().rfind(|(from, _)| *from <= revision);
        answer.map(|(_, site)| site.clone()).unwrap_or_default().revision(revision)
    }

    /// The last answer.
    fn last_site(&self, revision: u64) -> Site {
        self.site(u64::MAX).revision(revision)
    }
}

fn broken(watch: u16, text: String) -> Failure {
    Failure::new("watches report every change once and in order", format!("watch {watch}: {text}"))
}

impl Watches {
    /// Watch number `watch` will report the changes of all keys between these two from revision `from` on.
    pub fn begun(&mut self, watch: u16, (first_key, last_key): (&str, &str), from: u64) {
        let watch = self.all.entry(watch).or_default();
        (watch.first_key, watch.last_key) = (first_key.to_owned(), last_key.to_owned());
        watch.covered.push((from, from));
    }

    /// The next answer to a watch comes from this node at this time. Failures name both.
    pub fn served_by(&mut self, watch: u16, node: impl Into<Option<u8>>, at_ns: u64) {
        let watch = self.all.entry(watch).or_default();
        let from = watch.next();
        watch.answers.pop_if(|(before, _)| *before == from);
        watch.answers.push((from, Site::on(node).time(at_ns)));
    }

    /// The last answer to a watch, and the revision that it needs next.
    pub fn site(&self, watch: u16) -> Site {
        self.all.get(&watch).map(|watch| watch.last_site(watch.next())).unwrap_or_default()
    }

    /// A watch has reported these changes. It has now reported everything before revision `next`.
    ///
    /// # Errors
    /// A change came twice, in the wrong order, or too early.
    pub fn reported(&mut self, watch: u16, changes: Vec<Change>, next: u64) -> Result<(), Failure> {
        let Some(state) = self.all.get_mut(&watch) else { panic!("watch {watch} has not begun") };
        let (mut last, mut keys) = (state.next(), BTreeSet::new());
        for (revision, key, _) in &changes {
            let wrong = |what: &str| {
                let text = format!("{key} of revision {revision} {what}");
                Err(broken(watch, text).at(state.last_site(*revision).key(key)))
            };
            if *revision < last || *revision >= next {
                return wrong(&format!("came after everything before {last}, and before {next}"));
            }
            if !keys.insert((*revision, key)) {
                return wrong("came twice");
            }
            last = *revision;
        }
        let Some((_, end)) = state.covered.last_mut() else { panic!("watch {watch} has not begun") };
        *end = next.max(*end);
        state.seen.extend(changes);
        Ok(())
    }

    /// A watch has also reported the values that these keys had before these revisions.
    pub fn reported_previous(&mut self, watch: u16, values: impl Iterator<Item = Change>) {
        if let Some(watch) = self.all.get_mut(&watch) {
            watch.previous.extend(values);
        }
    }

    /// A watch needed revision `requested`, but was told that the oldest readable one is `oldest`.
    ///
    /// # Errors
    /// That revision is readable, or the watch had reported it before.
    pub fn compacted(&mut self, watch: u16, requested: u64, oldest: u64) -> Result<(), Failure> {
        let next = self.next(watch);
        if requested < oldest && requested == next {
            return Ok(());
        }
        let text = format!(
            "it needs revision {next}, and was told that {requested} is compacted and {oldest} is readable"
        );
        Err(broken(watch, text).at(self.site(watch)))
    }

    fn next(&self, watch: u16) -> u64 {
        self.all.get(&watch).map_or(0, Watch::next)
    }

    /// The watches that have not reported everything up to a revision, and the next revision of each.
    pub fn behind(&self, revision: u64) -> Vec<(u16, u64)> {
        let next = self.all.keys().map(|watch| (*watch, self.next(*watch)));
        next.filter(|(_, next)| *next <= revision).collect()
    }

    /// Compares what the watches have reported with the history of the store.
    ///
    /// # Errors
    /// A change is missing, or never happened.
    pub fn check(&self, history: &History) -> Result<(), Failure> {
        for (number, watch) in &self.all {
            let is_covered =
                |revision: u64| watch.covered.iter().any(|(from, end)| (*from..*end).contains(&revision));
            let keys = history.range(watch.first_key.clone()..=watch.last_key.clone());
            let changes = keys.flat_map(|(key, changes)| {
                changes.iter().map(move |(revision, value)| (*revision, key.clone(), value.clone()))
            });
            let expected: BTreeSet<Change> = changes.filter(|change| is_covered(change.0)).collect();
            let seen: BTreeSet<Change> = watch.seen.iter().cloned().collect();
            if let Some((revision, key, value)) = expected.symmetric_difference(&seen).next() {
                let is_missing = expected.contains(&(*revision, key.clone(), value.clone()));
                let what = if is_missing { "is missing" } else { "never happened" };
                let text = format!("revision {revision} of {key} with value {value:?} {what}");
                let writer = value.as_deref().and_then(crate::workload::writer_of);
                let failure = broken(*number, text).at(watch.site(*revision).key(key));
                return Err(match writer {
                    Some(number) => failure.seen_in([Witness::Operation { number }]),
                    None => failure,
                });
            }
        }
        Ok(())
    }

    /// Compares the previous values that the watches have reported with the history of the store. Only those before
    /// `compacted`, the oldest readable revision, may be missing.
    ///
    /// # Errors
    /// A value is missing or wrong.
    pub fn check_previous(&self, history: &History, compacted: u64) -> Result<(), Failure> {
        let all = self.all.iter().flat_map(|(number, watch)| watch.previous.iter().map(move |p| (number, p)));
        for (number, (revision, key, found)) in all {
            let changes = history.get(key).into_iter().flatten();
            let before = changes.take_while(|(at, _)| at < revision).last();
            let expected = before.and_then(|(_, value)| value.as_ref());
            let may_lack = found.is_none() && *revision <= compacted;
            if found.as_ref() != expected && !may_lack {
                let text = format!(
                    "before revision {revision}, {key} had the value {expected:?}, and not {found:?}"
                );
                return Err(broken(*number, text).at(self.all[number].site(*revision).key(key)));
            }
        }
        Ok(())
    }
}
