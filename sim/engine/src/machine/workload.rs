//! The clients of a user's [`Machine`](raft::machine::Machine), and the checks of their results.
//!
//! Each client runs its operations of the plan: it reads the whole state, or calls a command that the user's function
//! draws. The [reference](super::reference) knows the correct response to each command and the correct state after it.
//! So the order of the log proves linearizability if every operation got the answer that belongs to its place, and no
//! operation has a place before one that had ended when it began (see [`witness`](crate::check::checker::witness)).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use madsim::task::JoinHandle;
use parking_lot::Mutex;
use raft::machine::raw::Instance;

use super::client::Client;
use super::log::{LAST_NUMBERS, Log, is_operation};
use super::program::{INTACT, Side, Test, encoded};
use super::reached::reached;
use super::reference::Reference;
use super::server::{Answer, Request};
use crate::app::{Workload, WorkloadSetup};
use crate::check::reach::Reach;
use crate::env::clock::SimClock;
use crate::explain::trace::{Event, Source, hash};
use crate::plan::Operation;
use crate::random::Random;
use crate::report::{Counts, Failure, Witness};

/// One operation of a client.
struct Recorded {
    text: String,
    reads: bool,
    /// When it began, as a count of all beginnings and ends.
    began: u64,
    end: End,
}

enum End {
    NotDone,
    /// Also while it is running.
    Unknown,
    Done {
        at: u64,
        /// Its position in the log; for a read, the last entry that it saw.
        index: u64,
        answer: Bytes,
        /// The program that has answered.
        side: Side,
    },
}

#[derive(Default)]
struct Record {
    operations: BTreeMap<u32, Recorded>,
    now: u64,
    counts: [u64; 3],
}

impl Record {
    fn tick(&mut self) -> u64 {
        self.now += 1;
        self.now
    }
}

pub(super) struct MachineWorkload {
    pub(super) reference: Arc<Reference>,
    setup: WorkloadSetup,
    record: Arc<Mutex<Record>>,
    next_last_number: Arc<AtomicU32>,
}

/// A running client.
struct Worker {
    test: Arc<Test>,
    setup: WorkloadSetup,
    record: Arc<Mutex<Record>>,
    number: u16,
    client: Client,
    /// The last state that it read, for the old and for the new program, and the last entry in it.
    seen: [Instance; 2],
    seen_at: u64,
}

impl Worker {
    /// Runs `operations` until all are done or the chaos phase ends.
    async fn run(mut self, operations: Vec<Operation>) {
        let begun_ns = self.setup.context.time.now_ns();
        for operation in operations {
            match operation.at_ns {
                Some(at_ns) => self.setup.context.time.sleep_until(begun_ns + at_ns).await,
                None => self.setup.context.time.sleep(operation.pause_ns).await,
            }
            if self.setup.over.load(Ordering::Relaxed) {
                return;
            }
            self.perform(operation.number, operation.kind.is_read()).await;
        }
    }

    /// Returns whether the operation was done.
    async fn perform(&mut self, number: u32, reads: bool) -> bool {
        let (text, request) = if reads {
            ("read".to_owned(), Request::Read)
        } else {
            let commands = match self.test.commands(self.setup.context.seed, number, self.seen.each_ref()) {
                Ok(commands) => commands,
                Err(why) => {
                    self.setup
                        .context
                        .invariants
                        .fail(Failure::new(INTACT, format!("a command would be refused: {why}")));
                    // The run ends, so nobody must try again.
                    return true;
                }
            };
            let show = |side| (self.test.program(side).show_command)(&commands[side as usize]);
            let (old, new) = (show(Side::Old), show(Side::New));
            let text = if old == new { new } else { format!("{old} on an old member, {new} on a new one") };
            (text, Request::Call { number, seen: self.seen_at, commands })
        };
        let source = Source::Client(self.number);
        self.setup.context.record(source, &Event::Invoke { number, operation: &text });
        {
            let mut record = self.record.lock();
            let began = record.tick();
            record.operations.insert(number, Recorded { text, reads, began, end: End::Unknown });
        }
        let answer = self.client.perform(&request).await;
        let mut record = self.record.lock();
        let at = record.tick();
        let (end, count, outcome, detail) = match answer {
            Answer::Done(index, answer, side) => {
                let program = self.test.program(side);
                let shown = if reads {
                    let state = program.load(&answer);
                    self.seen_at = index;
                    match side {
                        // `compatibility` reports an error.
                        Side::Old => {
                            self.seen[1] =
                                self.test.new.view(Some(&state)).unwrap_or_else(|_| self.test.new.initial())
                        }
                        Side::New if self.test.old.is_none() => self.seen[0] = state.clone(),
                        Side::New => {}
                    }
                    self.seen[side as usize] = state;
                    (program.show_state)(&self.seen[side as usize])
                } else {
                    (program.show_response)(&answer)
                };
                (End::Done { at, index, answer, side }, 0, "ok", format!("at {index}: {shown}"))
            }
            Answer::NotDone(reason) | Answer::Refused(reason) => (End::NotDone, 1, "fail", reason),
            // A read has no effect, so it does not matter whether it was done.
            Answer::Unknown(reason) => (End::Unknown, 2, "info", reason),
        };
        record.counts[count] += 1;
        if let Some(operation) = record.operations.get_mut(&number) {
            operation.end = end;
        }
        drop(record);
        self.setup.context.record(source, &Event::Return { number, outcome, detail: &detail });
        count == 0
    }
}

impl MachineWorkload {
    pub(super) fn new(reference: Arc<Reference>, setup: WorkloadSetup) -> Self {
        let next_last_number = Arc::new(AtomicU32::new(LAST_NUMBERS));
        Self { reference, setup, record: Arc::default(), next_last_number }
    }

    fn worker(&self, number: u16, stream: &str, nodes: Vec<u8>) -> Worker {
        let context = &self.setup.context;
        let host = usize::from(context.scenario.machines()) + usize::from(number) - 1;
        let client = Client {
            clock: Arc::new(SimClock::new(context.time.clone(), 0, 0)),
            net: Arc::new(context.network.of_host(host)),
            time: context.time.clone(),
            random: Random::stream(context.seed, &format!("client {stream}")),
            nodes,
            timeout_ns: context.scenario.workload.timeout_ns,
        };
        Worker {
            test: Arc::clone(&self.reference.test),
            setup: self.setup.clone(),
            record: Arc::clone(&self.record),
            number,
            client,
            seen: [Side::Old, Side::New].map(|side| self.reference.test.program(side).initial()),
            seen_at: 0,
        }
    }

    /// Repeats an operation with new numbers until it succeeds.
    fn until_done(&self, mut worker: Worker, reads: bool) -> JoinHandle<()> {
        let numbers = Arc::clone(&self.next_last_number);
        self.setup.clients.spawn(async move {
            while !worker.perform(numbers.fetch_add(1, Ordering::Relaxed), reads).await {}
        })
    }
}

impl Workload for MachineWorkload {
    fn begin(&self, operations: BTreeMap<u16, Vec<Operation>>) -> Vec<JoinHandle<()>> {
        let nodes: Vec<u8> = (1..=self.setup.context.scenario.machines()).collect();
        let start = |(number, operations)| {
            let worker = self.worker(number, &number.to_string(), nodes.clone());
            self.setup.clients.spawn(worker.run(operations))
        };
        operations.into_iter().map(start).collect()
    }

    fn write_through(&self, node: u8) -> JoinHandle<()> {
        // After a harsh run, that node may never start.
        let scenario = &self.setup.context.scenario;
        let nodes = if scenario.harsh { (1..=scenario.nodes).collect() } else { vec![node] };
        self.until_done(self.worker(1, &format!("through n{node}"), nodes), false)
    }

    fn read_all(&self, nodes: &BTreeSet<u8>) -> JoinHandle<()> {
        self.until_done(self.worker(1, "at the end", nodes.iter().copied().collect()), true)
    }

    fn check(&self) -> Result<(), Failure> {
        let (record, log) = (self.record.lock(), self.reference.log());
        check_log(&record, &log)?;
        check_answers(&self.reference.test, &record, &log)?;
        check_order(&record, &log)
    }

    fn counts(&self) -> [u64; 3] {
        self.record.lock().counts
    }

    fn reached(&self) -> Counts {
        // The other kinds of runs are too few to say what cannot be reached.
        let scenario = &self.setup.context.scenario;
        if scenario.harsh || scenario.operator {
            return Counts::new();
        }
        let mut counts = reached(&self.reference.test.new, &self.reference.log());
        if self.reference.deadline().is_some() {
            Reach::TimerLeft.count("", &mut counts);
        }
        counts
    }

    fn write_history(&self, path: &Path) -> io::Result<()> {
        let mut text = String::new();
        for (number, Recorded { text: operation, began, end, .. }) in &self.record.lock().operations {
            let end = match end {
                End::NotDone => "not done".to_owned(),
                End::Unknown => "unknown".to_owned(),
                End::Done { at, index, .. } => format!("done at {at}, entry {index}"),
            };
            text.push_str(&format!("#{number} began at {began}: {operation} -> {end}\n"));
        }
        std::fs::write(path, text)
    }
}

fn operation(number: u32) -> [Witness; 1] {
    [Witness::Operation { number }]
}

/// The position of each command, and the number of its operation.
fn calls(log: &Log) -> impl Iterator<Item = (u64, u32)> {
    log.iter()
        .filter_map(|(index, step)| Some((*index, step.call.as_ref()?.0)))
        .filter(|(_, number)| is_operation(*number))
}

/// No command is in the log twice, and none that failed.
fn check_log(record: &Record, log: &Log) -> Result<(), Failure> {
    let mut places = BTreeMap::new();
    for (index, number) in calls(log) {
        let Some(Recorded { text, end, .. }) = record.operations.get(&number) else {
            let text = format!("#{number} is at entry {index}, but no client called it");
            return Err(Failure::new("only requested operations take effect", text));
        };
        if let Some(first) = places.insert(number, index) {
            let text = format!("#{number} {text} was applied at entry {first} and again at {index}");
            return Err(Failure::new("exactly once", text).seen_in(operation(number)));
        }
        if matches!(end, End::NotDone) {
            let text = format!("#{number} {text} failed, but was applied at entry {index}");
            return Err(Failure::new("failed operations have no effect", text).seen_in(operation(number)));
        }
    }
    Ok(())
}

/// Every answer is the one that belongs to its place in the log.
fn check_answers(test: &Test, record: &Record, log: &Log) -> Result<(), Failure> {
    for (&number, Recorded { text, reads, end, .. }) in &record.operations {
        let End::Done { index, answer, side, .. } = end else { continue };
        let program = test.program(*side);
        let is_right = if *reads {
            let step = log.range(..=index).next_back();
            let seen = step.map(|(_, step)| if *side == Side::New { step.new_view } else { step.state });
            hash(answer) == seen.unwrap_or_else(|| hash(&encoded(&program.initial())))
        } else {
            log.get(index).and_then(|step| step.call.as_ref()).is_some_and(|(called, applied)| {
                let response = program.versions.upgrade_response(applied.version, &applied.response);
                *called == number
                    && response.is_ok_and(|response| (program.is_same_response)(&response, answer))
            })
        };
        if !is_right {
            let text = format!("#{number} {text} succeeded at entry {index}, but the log does not show that");
            return Err(Failure::new("no acknowledged command is lost", text).seen_in(operation(number)));
        }
    }
    Ok(())
}

/// No operation has a place before one that had ended when it began.
fn check_order(record: &Record, log: &Log) -> Result<(), Failure> {
    let mut order = Vec::new();
    for (&number, operation) in &record.operations {
        if let End::Done { index, at, .. } = operation.end {
            order.push(((index, operation.reads, operation.began), at, number));
        }
    }
    for (index, number) in calls(log) {
        let Some(operation) = record.operations.get(&number) else { continue };
        if matches!(operation.end, End::Unknown) {
            order.push(((index, false, operation.began), u64::MAX, number));
        }
    }
    order.sort_unstable();
    let mut latest = (0, 0);
    for ((index, _, began), ended, number) in order {
        if ended < latest.0 {
            let of = |number: u32| record.operations.get(&number).map_or("", |operation| &operation.text);
            let late = latest.1;
            let text = format!(
                "#{late} {} began after #{number} {} had succeeded, but does not see its effect (entry {index})",
                of(late),
                of(number)
            );
            let both = [operation(late), operation(number)].into_iter().flatten();
            return Err(Failure::new("linearizability", text).seen_in(both));
        }
        latest = latest.max((began, number));
    }
    Ok(())
}
