//! The CPU time of a process by the names of its threads, from `/proc` (see `proc_pid_stat(5)`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{CounterVec, IntGaugeVec, Opts};
use rustix::param::clock_ticks_per_second;

/// Names become labels, which stay in memory. Threads with further names count as `other`.
const NAMES_MAX: usize = 64;

/// The threads of one name.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ThreadTime {
    /// User and system time. It never falls.
    pub cpu_seconds: f64,
    /// How many of them run.
    pub count: u32,
}

/// Adds up the CPU time of the threads of a process. A thread that has ended counts with its time at the last sample.
pub struct ThreadTimes {
    dir: PathBuf,
    /// The last sample of each thread that runs, by its id.
    seen: BTreeMap<u32, Stat>,
    by_name: BTreeMap<String, ThreadTime>,
}

struct Stat {
    id: u32,
    name: String,
    cpu_ticks: u64,
    /// Tells a thread from an earlier one with the same id.
    start_ticks: u64,
}

impl Stat {
    fn parse(text: &str) -> Option<Self> {
        // The name is the second field, and may contain anything.
        let (id, rest) = text.split_once(" (")?;
        let (name, rest) = rest.rsplit_once(')')?;
        let field = |number: usize| rest.split_whitespace().nth(number - 3)?.parse::<u64>().ok();
        Some(Self {
            id: id.parse().ok()?,
            // The threads of a pool may be numbered.
            name: name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '-').to_owned(),
            cpu_ticks: field(14)?.checked_add(field(15)?)?,
            start_ticks: field(22)?,
        })
    }
}

impl ThreadTimes {
    /// For the process with this directory, such as `/proc/self`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), seen: BTreeMap::new(), by_name: BTreeMap::new() }
    }

    /// Reads all threads, and returns the totals by name. The first thread is named `main`. Without `/proc`, there are none.
    pub fn sample(&mut self) -> &BTreeMap<String, ThreadTime> {
        let process = fs::read_to_string(self.dir.join("stat")).ok().and_then(|text| Stat::parse(&text));
        let Some(process) = process else { return &self.by_name };
        let listed = fs::read_dir(self.dir.join("task")).into_iter().flatten().flatten();
        let listed = listed.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        // A listing may skip a thread while another one ends. If that thread were forgotten, its time would count twice.
        let ids: BTreeSet<u32> = listed.chain(self.seen.keys().copied()).collect();
        self.by_name.values_mut().for_each(|time| time.count = 0);
        for id in ids {
            match fs::read_to_string(self.dir.join(format!("task/{id}/stat"))).map(|text| Stat::parse(&text))
            {
                Ok(Some(stat)) => self.add(stat, process.id),
                Err(error) if error.kind() == ErrorKind::NotFound => drop(self.seen.remove(&id)),
                Ok(None) | Err(_) => {}
            }
        }
        &self.by_name
    }

    fn add(&mut self, stat: Stat, main_id: u32) {
        let name = if stat.id == main_id { "main" } else { &stat.name };
        let has_room = self.by_name.len() < NAMES_MAX || self.by_name.contains_key(name);
        let time = self.by_name.entry(if has_room { name } else { "other" }.to_owned()).or_default();
        let before = self.seen.get(&stat.id).filter(|before| before.start_ticks == stat.start_ticks);
        let ticks = stat.cpu_ticks.saturating_sub(before.map_or(0, |before| before.cpu_ticks));
        time.cpu_seconds += ticks as f64 / clock_ticks_per_second() as f64;
        time.count += 1;
        self.seen.insert(stat.id, stat);
    }
}

/// The metrics of the threads of this process.
pub(super) struct ThreadCollector {
    times: Mutex<ThreadTimes>,
    cpu_seconds: CounterVec,
    counts: IntGaugeVec,
}

impl ThreadCollector {
    pub(super) fn new() -> prometheus::Result<Self> {
        let cpu_seconds = Opts::new(
            "raftkv_thread_cpu_seconds_total",
            "User and system CPU time of the threads with this name, in seconds. `main` runs consensus.",
        );
        let counts = Opts::new("raftkv_threads", "The number of threads with this name.");
        Ok(Self {
            times: Mutex::new(ThreadTimes::new("/proc/self")),
            cpu_seconds: CounterVec::new(cpu_seconds, &["thread"])?,
            counts: IntGaugeVec::new(counts, &["thread"])?,
        })
    }
}

impl Collector for ThreadCollector {
    fn desc(&self) -> Vec<&Desc> {
        [self.cpu_seconds.desc(), self.counts.desc()].concat()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut times = self.times.lock().unwrap_or_else(PoisonError::into_inner);
        self.cpu_seconds.reset();
        for (name, time) in times.sample() {
            self.cpu_seconds.with_label_values(&[name]).inc_by(time.cpu_seconds);
            self.counts.with_label_values(&[name]).set(time.count.into());
        }
        [self.cpu_seconds.collect(), self.counts.collect()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory like that of process 1 in `/proc`.
    struct Process(tempfile::TempDir);

    impl Process {
        fn new() -> (Self, ThreadTimes) {
            let process = Self(tempfile::tempdir().unwrap());
            process.set(1, "raftkv", 2, 0);
            fs::copy(process.0.path().join("task/1/stat"), process.0.path().join("stat")).unwrap();
            let times = ThreadTimes::new(process.0.path());
            (process, times)
        }

        /// The thread has used `seconds` of user time, and as much system time.
        fn set(&self, id: u32, name: &str, seconds: u64, start: u64) {
            let (dir, ticks) = (self.0.path().join(format!("task/{id}")), seconds * clock_ticks_per_second());
            fs::create_dir_all(&dir).unwrap();
            let stat =
                format!("{id} ({name}) S 1 7 7 0 -1 64 2 0 0 0 {ticks} {ticks} 0 0 20 0 1 0 {start} 0 0");
            fs::write(dir.join("stat"), stat).unwrap();
        }
    }

    const fn time(cpu_seconds: f64, count: u32) -> ThreadTime {
        ThreadTime { cpu_seconds, count }
    }

    #[test]
    fn the_time_of_a_thread_counts_once_and_stays_when_it_ends() {
        let (process, mut times) = Process::new();
        process.set(2, "io) (-0", 3, 0);
        process.set(3, "io) (-12", 4, 0);
        assert_eq!(Vec::from_iter(times.sample().values().copied()), [time(14.0, 2), time(4.0, 1)]);
        fs::remove_dir_all(process.0.path().join("task/2")).unwrap();
        process.set(3, "io) (-12", 5, 0);
        assert_eq!(times.sample()["io) ("], time(16.0, 1));
        // Another thread has the same id.
        process.set(3, "wal", 1, 9);
        let sample = times.sample();
        assert_eq!(
            [sample["io) ("], sample["main"], sample["wal"]],
            [time(16.0, 0), time(4.0, 1), time(2.0, 1)]
        );
    }

    #[test]
    fn the_names_are_bounded() {
        let (process, mut times) = Process::new();
        (2..=100).for_each(|id| process.set(id, &format!("{id}x"), 1, 0));
        assert_eq!(times.sample().len(), NAMES_MAX + 1);
        assert_eq!(times.sample()["other"], time(72.0, 36));
    }
}
