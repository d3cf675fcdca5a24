//! The trace: all events of a run, in the order in which they happen.
//!
//! Each event is *always* hashed, so that one number is enough to compare two runs of a seed. Only on request, it is
//! printed as a [`Record`] in JSON, for the process that started the run. Neither hashing nor creating an [`Event`]
//! allocates memory.
//!
//! A trace must not contain anything that can differ between two runs of a seed: sizes and timings of sled's files,
//! memory addresses, process ids and wall-clock time.

mod event;
mod message;
mod record;
mod status;

use std::hash::{BuildHasher, Hash};
use std::sync::Arc;

use foldhash::quality::FixedState;
use parking_lot::Mutex;

pub use event::{Event, Source, StopKind, TransferStage};
pub use message::TracedMessage;
pub use record::{Fact, MessageRecord, Record};
pub use status::{NodeStatuses, lines};

/// The trace of one run. Clones share their state.
#[derive(Clone)]
pub struct Trace {
    print: Print,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    events: u64,
    hash: u64,
}

/// Which events to print.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Print {
    Nothing,
    /// The timeline: roles, faults, operations.
    Timeline,
    Everything,
    /// Also what the nodes log.
    WithLogs,
}

impl Print {
    pub const fn includes(self, fact: &Fact) -> bool {
        match self {
            Self::Nothing => false,
            Self::Timeline => !fact.is_detail(),
            Self::Everything | Self::WithLogs => true,
        }
    }
}

impl Trace {
    /// Creates an empty trace. Events are printed as soon as they happen, so those of a run that hangs or aborts are not
    /// lost.
    pub fn new(print: Print) -> Self {
        Self { print, state: Arc::default() }
    }

    /// Adds an event.
    pub fn record(&self, at_ns: u64, source: Source, event: &Event<'_>) {
        let mut state = self.state.lock();
        state.events += 1;
        state.hash = hash(&(state.hash, at_ns, source, event));
        if self.print == Print::Nothing {
            return;
        }
        let record = Record::new(at_ns, source, event);
        if self.print.includes(&record.fact) {
            println!("{}", serde_json::to_string(&record).expect("an event is JSON"));
        }
    }

    /// Prints something that a node has logged, with [`Print::WithLogs`]. It is no event of the trace, so it may differ between two
    /// runs of a seed.
    pub fn log(&self, at_ns: u64, source: Source, topic: &str, text: impl FnOnce() -> String) {
        if self.print == Print::WithLogs {
            let record =
                Record { at_ns, source, fact: Fact::Logged { topic: topic.to_owned() }, text: text() };
            println!("{}", serde_json::to_string(&record).expect("an event is JSON"));
        }
    }

    /// The number of events, and their hash.
    pub fn digest(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.events, state.hash)
    }
}

/// A hash that is equal in every process of the same build.
pub fn hash(value: &(impl Hash + ?Sized)) -> u64 {
    FixedState::default().hash_one(value)
}
