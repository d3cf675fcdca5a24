//! Follows what the nodes' processes do inside: their coverage points, and their log messages about their storage.
//!
//! Both are steps at which a [fault can strike](crate::env::ambushes). The messages are also copied into the trace, where they
//! [explain](crate::explain::storage) failures. So they must not contain anything that can differ between two runs of a seed.
//!
//! A run that is being explained also prints the coverage points and the other log messages. They are no part of its trace.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use madsim::runtime::{Handle, NodeHandle};
use madsim::task::NodeId as ProcessId;
use tracing::field::Field;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer};

use crate::check::conservation::value_file_number;
use crate::context::RunContext;
use crate::env::disk::SimDisk;
use crate::explain::WARNS;
use crate::explain::storage::PREFIX;
use crate::explain::trace::{Event, Print, Source};

const TARGET: &str = "kv::storage";
/// The modules whose messages of all levels explain failures.
const DETAILED: [&str; 3] = ["etcd::follow", "raft::machine", "raft::core"];

thread_local! {
    /// The run and the node of each simulated process.
    static PROCESSES: RefCell<BTreeMap<ProcessId, (RunContext, u8)>> = RefCell::default();
    /// The same for the processes of an operator's clusters, with their hosts and names.
    static OTHER_PROCESSES: RefCell<BTreeMap<ProcessId, (RunContext, u8, String)>> = RefCell::default();
    /// The disk space that each node has last asked for.
    static MISSING_BYTES: RefCell<BTreeMap<u8, u64>> = RefCell::default();
    /// The disk of each node, and the checkpoints that its newest process has finished there.
    static CHECKPOINTS: RefCell<BTreeMap<u8, (SimDisk, Finished)>> = RefCell::default();
    /// The errors that the nodes have logged, until they are taken.
    static ERRORS: RefCell<Vec<LoggedError>> = RefCell::default();
}

/// A line that a node has logged as an error.
pub struct LoggedError {
    pub node: u8,
    /// With the field `message`.
    pub fields: BTreeMap<&'static str, String>,
}

/// The errors that the nodes of a harsh run have logged since the last call.
pub fn take_errors() -> Vec<LoggedError> {
    ERRORS.take()
}

/// The `missing_bytes` with which nodes of a harsh run have asked for space, if their checkpoints still wait.
pub fn take_missing_bytes() -> BTreeMap<u8, u64> {
    MISSING_BYTES.take()
}

/// The checkpoints that a process has finished.
#[derive(Clone, Copy, Default)]
pub(crate) struct Finished {
    pub(crate) count: u64,
    /// The highest number of a value file at the end of the last one.
    pub(crate) last_file: Option<u64>,
}

/// Those of the newest process of a node.
pub(crate) fn checkpoints_of(node: u8) -> Finished {
    CHECKPOINTS.with_borrow(|all| all.get(&node).map(|(_, finished)| *finished).unwrap_or_default())
}

fn note_checkpoint(node: u8) {
    CHECKPOINTS.with_borrow_mut(|all| {
        let Some((disk, finished)) = all.get_mut(&node) else { return };
        finished.count += 1;
        finished.last_file = disk.files().iter().filter_map(|(path, _)| value_file_number(path)).max();
    });
}

/// Receives the log messages of this process. With `RUST_LOG`, also prints them between the lines of the timeline.
pub(crate) fn install(keeps_errors: bool, print: Print) {
    let storage = StorageLog.with_filter(filter_fn(|metadata| metadata.target() == TARGET));
    let errors =
        ErrorLog.with_filter(filter_fn(move |metadata| keeps_errors && *metadata.level() <= Level::WARN));
    let is_printed = move |metadata: &Metadata<'_>| print == Print::WithLogs && explains(metadata);
    let subscriber = tracing_subscriber::registry()
        .with(storage)
        .with(errors)
        .with(PrintedLog.with_filter(filter_fn(is_printed)));
    // Fails only if a test has installed its own subscriber.
    if std::env::var_os("RUST_LOG").is_some() {
        let print = tracing_subscriber::fmt::layer().without_time().with_ansi(false);
        let _ = subscriber.with(print.with_filter(EnvFilter::from_default_env())).try_init();
    } else {
        let _ = tracing::subscriber::set_global_default(subscriber);
    }
}

/// Whether a log message can help to explain a failure.
fn explains(metadata: &Metadata<'_>) -> bool {
    let target = metadata.target();
    let is_detailed = DETAILED.iter().any(|module| target.starts_with(module));
    metadata.is_event() && (target == TARGET || *metadata.level() <= Level::INFO || is_detailed)
}

/// Attributes the messages of a simulated process to `node`.
pub(super) fn follow(process: ProcessId, context: &RunContext, node: u8, disk: &SimDisk) {
    raft::ON_COVERAGE_POINT.set(Some(on_coverage_point));
    PROCESSES.with_borrow_mut(|processes| processes.insert(process, (context.clone(), node)));
    CHECKPOINTS.with_borrow_mut(|all| all.insert(node, (disk.clone(), Finished::default())));
}

/// Creates a process that is no node of the run's cluster. No fault waits for its steps, but its log messages explain failures.
pub fn other_process(context: &RunContext, host: usize, name: String) -> NodeHandle {
    raft::ON_COVERAGE_POINT.set(Some(on_coverage_point));
    let process = Handle::current().create_node().name(&name).build();
    OTHER_PROCESSES
        .with_borrow_mut(|processes| processes.insert(process.id(), (context.clone(), host as u8, name)));
    process
}

fn on_coverage_point(point: &'static str) {
    in_process(|context, node| _ = context.ambushes.reached(node, point));
    print_logged(point, || format!("reached {point}"));
}

/// Prints something that the current process has logged, if the run is being explained.
fn print_logged(topic: &str, text: impl Fn() -> String) {
    in_process(|context, node| context.trace.log(context.time.now_ns(), Source::Node(node), topic, &text));
    OTHER_PROCESSES.with_borrow(|processes| {
        if !processes.is_empty()
            && let Some((context, _, name)) = processes.get(&madsim::plugin::node())
        {
            context
                .trace
                .log(context.time.now_ns(), Source::Simulation, topic, || format!("{name} {}", text()));
        }
    });
}

/// Forgets the processes of a run that has ended.
pub(crate) fn forget() {
    drop(PROCESSES.take());
    drop(OTHER_PROCESSES.take());
    drop(CHECKPOINTS.take());
}

/// The node whose process runs now, if it is a node's.
pub(crate) fn current_node() -> Option<u8> {
    let mut current = None;
    in_process(|_, node| current = Some(node));
    current
}

/// The host and the name of the process that runs now, if that is an [`other_process`].
pub(crate) fn current_other_host() -> Option<(u8, String)> {
    OTHER_PROCESSES.with_borrow(|processes| {
        processes.get(&madsim::plugin::node()).map(|(_, host, name)| (*host, name.clone()))
    })
}

/// Calls `visit` with the run and the node of the current process, if it is a node's.
fn in_process(visit: impl FnOnce(&RunContext, u8)) {
    PROCESSES.with_borrow(|processes| {
        if !processes.is_empty()
            && let Some((context, node)) = processes.get(&madsim::plugin::node())
        {
            visit(context, *node);
        }
    });
}

struct StorageLog;

impl<S: tracing::Subscriber> Layer<S> for StorageLog {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        in_process(|context, node| {
            let mut text = PREFIX.to_owned();
            event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
                let _ = match field.name() {
                    "message" => {
                        let message = format!("{value:?}");
                        context.ambushes.reached(node, &message);
                        if ["wrote a checkpoint", "opened the store"].contains(&&*message) {
                            MISSING_BYTES.with_borrow_mut(|missing| missing.remove(&node));
                        }
                        if message == "wrote a checkpoint" {
                            note_checkpoint(node);
                        }
                        text.write_str(&message)
                    }
                    // In hexadecimal, as everywhere else.
                    "lease" => write!(text, " lease={value:x?}"),
                    name => write!(text, " {name}={value:?}"),
                };
            });
            context.record(Source::Node(node), &Event::Note { text: &text });
        });
    }
}

struct PrintedLog;

impl<S: tracing::Subscriber> Layer<S> for PrintedLog {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let target = event.metadata().target();
        // The storage events of the run's own nodes are in the trace already.
        if target == TARGET && current_node().is_some() {
            return;
        }
        print_logged(target, || {
            let verb = if *event.metadata().level() <= Level::WARN { WARNS } else { "logs" };
            let mut text = format!("{verb} in {target}:");
            event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
                let _ = match field.name() {
                    "message" => write!(text, " {value:?}"),
                    "lease" => write!(text, " lease={value:x?}"),
                    name => write!(text, " {name}={value:?}"),
                };
            });
            text
        });
    }
}

struct ErrorLog;

impl<S: tracing::Subscriber> Layer<S> for ErrorLog {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        in_process(|_, node| {
            let mut fields = BTreeMap::new();
            event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
                _ = fields.insert(field.name(), format!("{value:?}"))
            });
            if *event.metadata().level() == Level::ERROR {
                ERRORS.with_borrow_mut(|errors| errors.push(LoggedError { node, fields }));
            } else if let Some(Ok(bytes)) = fields.get("missing_bytes").map(|bytes| bytes.parse())
                && fields["message"].contains("checkpoint waits")
            {
                MISSING_BYTES.with_borrow_mut(|missing| missing.insert(node, bytes));
            }
        });
    }
}
