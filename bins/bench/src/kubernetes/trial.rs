//! The steps that every run has, whoever has started its members.

use std::cell::Cell;
use std::io::Write;
use std::rc::Rc;
use std::time::Duration;

use indicatif::ProgressBar;
use raft::clock::{self, Clock, RealClock};

use super::load::Load;
use super::members::MemberUsage;
use super::meters::Reading;
use super::report::Run;
use crate::cluster::own_cpu;
use crate::histogram::Histogram;
use crate::{BenchArgs, FAILURE_PAUSE, Failure, Host, failure, progress_bar};

/// How often the members are sampled.
pub(super) const SAMPLE_EVERY: Duration = Duration::from_millis(500);
/// How often progress is printed if there is no terminal for a bar.
const PRINT_EVERY: Duration = Duration::from_secs(10);
/// The pause between two lists, unless the run is too short for that.
const LIST_PAUSE: Duration = Duration::from_secs(10);
/// How long watches may lag behind at the end of the load.
const EVENTS_PATIENCE: Duration = Duration::from_secs(10);
/// The load has one thread. Above this share of a core, it may limit the rate.
const CLIENT_CORES_MAX: f64 = 0.9;

/// The members under load.
pub(super) trait Members {
    /// Called at intervals during every phase. An error ends the run.
    fn sample(&mut self) -> Result<(), Failure> {
        Ok(())
    }

    /// The counters of each member.
    async fn read(&mut self, host: &dyn Host) -> Vec<Reading>;
}

/// The measurement of one server.
pub(super) struct Trial<'a, M> {
    pub(super) args: &'a BenchArgs,
    pub(super) members: M,
    pub(super) load: Rc<Load>,
    pub(super) progress: ProgressBar,
    pub(super) run: Run,
}

impl<'a, M: Members> Trial<'a, M> {
    pub(super) fn new(args: &'a BenchArgs, load: Rc<Load>, name: &'static str, members: M) -> Self {
        Self { args, members, load, progress: progress_bar(100), run: Run { name, ..Run::default() } }
    }

    pub(super) fn finish(self) -> Run {
        self.progress.finish_and_clear();
        self.run
    }

    /// Runs `work`, and returns how many seconds it took. Meanwhile this samples the members and shows progress. `done` tells
    /// the share of the work that is done after some time, if that is known.
    pub(super) async fn phase(
        &mut self,
        what: &str,
        done: impl Fn(Duration) -> Option<f64>,
        work: impl Future<Output = Result<(), Failure>>,
    ) -> Result<f64, Failure> {
        let (begun, mut work) = (RealClock.now(), Box::pin(work));
        let mut next_line = begun;
        loop {
            let elapsed = RealClock.now().since(begun);
            let percent = done(elapsed).map(|share| (share.min(1.0) * 100.0) as u64);
            let share = percent.map_or(String::new(), |percent| format!(", {percent} %"));
            let line = format!("{}: {what}, {} s{share}", self.run.name, elapsed.as_secs());
            if self.progress.is_hidden() && begun + elapsed >= next_line {
                // A closed stderr must not keep a run from cleaning up.
                let _ = writeln!(std::io::stderr(), "{line}");
                next_line = begun + elapsed + PRINT_EVERY;
            }
            self.progress.set_position(percent.unwrap_or(0));
            self.progress.set_message(line);
            let ended = clock::timeout(&RealClock, SAMPLE_EVERY, &mut work).await;
            let seconds = RealClock.now().since(begun).as_secs_f64();
            self.members.sample()?;
            if let Ok(ended) = ended {
                return ended.map(|()| seconds);
            }
        }
    }

    /// Writes the objects, and for a single member the history.
    pub(super) async fn fill(&mut self) -> Result<(), Failure> {
        let (load, objects) = (Rc::clone(&self.load), self.load.object_bytes);
        let history = self.args.objects.map_or(0, |_| self.args.history.unwrap_or(objects));
        let all = objects.saturating_add(history);
        let work = async {
            load.fill().await?;
            if history > 0 { load.update_until(all).await } else { Ok(()) }
        };
        let seconds = self.phase("filling", |_| Some(load.bytes.get() as f64 / all as f64), work).await?;
        self.run.add_mib("objects_mib", "objects, MiB", objects);
        if self.args.objects.is_some() {
            self.run.add_mib("history_mib", "history, MiB", load.bytes.get().saturating_sub(objects));
        }
        self.run.add("fill_seconds", "time to write them, s", 1, seconds);
        Ok(())
    }

    pub(super) async fn run_load(&mut self, rate: Option<u32>) -> Result<(), Failure> {
        let (load, duration) = (Rc::clone(&self.load), self.args.seconds);
        let before = self.members.read(&*self.args.host).await;
        let (own_cpu_before, _watches) = (own_cpu(), load.start_watches());
        let end = Rc::new(Cell::new(RealClock.now() + duration));
        let work = async {
            let lists = load.keep_listing(LIST_PAUSE.min(duration / 3), end.get());
            tokio::join!(biased; load.churn(rate, &end), lists).0?;
            let deadline = RealClock.now() + EVENTS_PATIENCE;
            while load.events_missing() > 0 && RealClock.now() < deadline {
                clock::sleep(&RealClock, FAILURE_PAUSE).await;
            }
            Ok(())
        };
        let work = async {
            tokio::select! {
                biased;
                failure = Box::pin(load.keep_compacting()) => Err(failure),
                result = Box::pin(work) => result,
            }
        };
        let seconds =
            self.phase("under load", |elapsed| Some(elapsed.div_duration_f64(duration)), work).await?;
        let own_cpu = own_cpu().zip(own_cpu_before).map(|(after, before)| after.saturating_sub(before));
        let after = self.members.read(&*self.args.host).await;
        self.add_writes(rate, duration)?;
        let (results, run) = (load.results.borrow(), &mut self.run);
        run.add("get_ms_p99", "read of a pod, 99th percentile, ms", 1, latency_ms(&results.gets, 0.99));
        let list_ms = (results.lists.count() > 0).then(|| results.lists.mean_ms());
        run.add("list_seconds", "list of all pods, mean, s", 2, list_ms.map(|ms| ms / 1e3));
        run.add("events_missing", "events that watches lack", 0, load.events_missing() as f64);
        let members = after.into_iter().zip(&before).map(|(after, before)| after.since(before)).collect();
        self.add_usage(MemberUsage { members, seconds, writes: results.writes.count() }, own_cpu);
        Ok(())
    }

    fn add_usage(&mut self, usage: MemberUsage, own_cpu: Option<Duration>) {
        let run = &mut self.run;
        let cpu: Option<f64> = usage.members.iter().map(|member| member.cpu_seconds).sum();
        let cpu = cpu.map(|seconds| seconds * 1e3 / usage.writes as f64);
        run.add("cpu_seconds_per_1000", "CPU of all members per 1,000 writes, s", 2, cpu);
        let cores = own_cpu.map(|cpu| cpu.as_secs_f64() / usage.seconds);
        run.add("client_cores", "CPU of this program, cores", 2, cores);
        if cores > Some(CLIENT_CORES_MAX) {
            run.notes
                .push("this program's one thread was always busy, so the members may carry more".to_owned());
        }
        for member in &usage.members {
            run.notes.extend(member.problem.iter().map(|problem| format!("{}: {problem}", member.endpoint)));
        }
        if usage.members.iter().any(|member| member.problem.is_none() && member.threads.is_empty()) {
            let reason = if run.name == "etcd" {
                "Go moves its work between threads"
            } else {
                "a member does not report it"
            };
            run.notes.push(format!("CPU time by thread is not available: {reason}"));
        }
        run.usage = Some(usage);
    }

    pub(super) fn add_writes(&mut self, rate: Option<u32>, duration: Duration) -> Result<(), Failure> {
        let (results, run) = (self.load.results.borrow(), &mut self.run);
        if results.writes.count() == 0 {
            return Err(failure("write", &results.last_error.as_deref().unwrap_or("--seconds is too short")));
        }
        let reached = results.writes.count() as f64 / duration.as_secs_f64();
        run.add("writes_per_second", "writes per second", 0, reached);
        run.add("write_ms_p50", "write, median, ms", 1, latency_ms(&results.writes, 0.5));
        run.add("write_ms_p99", "write, 99th percentile, ms", 1, latency_ms(&results.writes, 0.99));
        run.add("write_ms_max", "longest write, ms", 1, results.writes.max_ms());
        run.add("errors", "failed requests", 0, results.errors as f64);
        if let Some(rate) = rate.filter(|rate| reached < 0.95 * f64::from(*rate)) {
            run.notes.push(format!("did not keep up with {rate} writes per second"));
        }
        run.notes.extend(results.last_error.iter().map(|error| format!("the last failure was {error}")));
        Ok(())
    }
}

fn latency_ms(latencies: &Histogram, share: f64) -> Option<f64> {
    (latencies.count() > 0).then(|| latencies.percentile_ms(share))
}
