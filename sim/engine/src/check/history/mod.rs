//! Histories: the requests of clients, their answers, and the order of these events.
//!
//! A history is a list of operations on keys. Each operation has the number of the event at which it was *called* and,
//! if it ended, of the event at which it *ended*. Events are numbered from 0, in the order in which they happened.
//! Linearizability needs no other notion of time: operation `a` precedes `b` if `a` ended before `b` was called.
//!
//! An operation ends in one of three ways, as in Jepsen: `ok` (it was done, and returned an answer), `fail` (it was
//! not done and never will be) or `info` (unknown: it may have been done, may still be done later, or never). An
//! operation without an end counts as `info`.
//!
//! The simulator builds a [`History`] during the run ([`History::invoke`], [`ok`](History::ok),
//! [`fail`](History::fail), [`info`](History::info)). [`History::write`] writes it to a file, and [`History::read`]
//! reads it back.
//!
//! **Operations.** All keys are absent at first. `get` returns the value, or null if the key is absent. `put` sets a
//! value, and `delete` removes the key. `append` adds to the end of the string, and treats an absent key as the empty
//! string. `cas` sets `value` if the key's value is `expect`, where null means absent, and returns whether it did. A
//! `put` or `cas` of null removes the key.
//!
//! A history has no wall-clock times, node names or retries, because they prove nothing about linearizability. Unknown
//! fields of a line are ignored, so a recorder can add its own.

mod json;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use json::{Fault, ReadError};

/// A key or a value of a [`History`]. Clones share it.
pub type Text = Arc<str>;

/// The number of an event in its history, from 0.
pub type EventNumber = u32;

/// A client that has at most one open operation.
pub type Process = u64;

/// A request. `S` is `&str` in the arguments that build a history, and [`Text`] within it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Request<S> {
    /// Reads `key`.
    Get { key: S },
    /// Sets `key` to `value`; `None` removes the key.
    Put { key: S, value: Option<S> },
    /// Adds `value` to the end of the string under `key`.
    Append { key: S, value: S },
    /// Removes `key`.
    Delete { key: S },
    /// Sets `key` to `value` if it is `expect`, where `None` means absent.
    Cas { key: S, expect: Option<S>, value: Option<S> },
}

impl<S> Request<S> {
    pub const fn key(&self) -> &S {
        match self {
            Self::Get { key }
            | Self::Put { key, .. }
            | Self::Append { key, .. }
            | Self::Delete { key }
            | Self::Cas { key, .. } => key,
        }
    }

    /// The name of the operation in a history file.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Get { .. } => "get",
            Self::Put { .. } => "put",
            Self::Append { .. } => "append",
            Self::Delete { .. } => "delete",
            Self::Cas { .. } => "cas",
        }
    }
}

impl From<Request<&str>> for Request<Text> {
    fn from(request: Request<&str>) -> Self {
        match request {
            Request::Get { key } => Self::Get { key: key.into() },
            Request::Put { key, value } => Self::Put { key: key.into(), value: value.map(Text::from) },
            Request::Append { key, value } => Self::Append { key: key.into(), value: value.into() },
            Request::Delete { key } => Self::Delete { key: key.into() },
            Request::Cas { key, expect, value } => {
                Self::Cas { key: key.into(), expect: expect.map(Text::from), value: value.map(Text::from) }
            }
        }
    }
}

/// The answer of a successful operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Answer<S> {
    /// Put, append and delete return nothing.
    Done,
    /// Get returns the value, or `None` if the key was absent.
    Value(Option<S>),
    /// Cas returns whether the value was the expected one and was replaced.
    Succeeded(bool),
}

/// The end of an operation. `at` is the event with which its caller learned of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// It succeeded.
    Ok { at: EventNumber, answer: Answer<Text> },
    /// It was not done and never will be.
    Fail { at: EventNumber },
    /// The outcome is unknown. `at` is `None` if the history ends before the caller gave up.
    Info { at: Option<EventNumber> },
}

/// One operation of one process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The process that called it.
    pub process: Process,
    pub request: Request<Text>,
    pub call: EventNumber,
    pub end: End,
}

/// Identifies an operation by its index in [`History::operations`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(pub u32);

/// An event that is not allowed after the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Misuse {
    /// A process calls while its last operation is open.
    #[error("process {process} already has an open operation")]
    Busy { process: Process },
    /// A process calls after an operation of unknown outcome.
    #[error("process {process} is used again after an operation of unknown outcome (info)")]
    Retired { process: Process },
    /// An operation ends without a call.
    #[error("process {process} has no open operation (an end without an invoke)")]
    NotOpen { process: Process },
    /// The history cannot hold more events.
    #[error("the history has more than 2^32 - 2 events")]
    TooLong,
}

#[derive(Clone, Copy, Debug)]
enum ProcessState {
    /// It waits for the end of this operation.
    Open(OperationId),
    /// It has no open operation.
    Idle,
    /// It can never call again.
    Retired,
}

/// The operations of a history, in the order in which they were called.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    processes: BTreeMap<Process, ProcessState>,
    /// The number of the next event.
    now: EventNumber,
}

impl History {
    /// The operations, in the order in which they were called.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// The operation with this id, which must belong to this history.
    pub fn operation(&self, id: OperationId) -> &Operation {
        &self.operations[id.0 as usize]
    }

    /// Records that `process` calls an operation.
    pub fn invoke(&mut self, process: Process, request: Request<&str>) -> Result<OperationId, Misuse> {
        let doing = self.processes.entry(process).or_insert(ProcessState::Idle);
        match doing {
            ProcessState::Open(_) => return Err(Misuse::Busy { process }),
            ProcessState::Retired => return Err(Misuse::Retired { process }),
            ProcessState::Idle => {}
        }
        let call = Self::tick(&mut self.now)?;
        let id = OperationId(u32::try_from(self.operations.len()).map_err(|_| Misuse::TooLong)?);
        *doing = ProcessState::Open(id);
        self.operations.push(Operation {
            process,
            request: request.into(),
            call,
            end: End::Info { at: None },
        });
        Ok(id)
    }

    /// Records that the open operation of `process` succeeded.
    pub fn ok(&mut self, process: Process, answer: Answer<&str>) -> Result<OperationId, Misuse> {
        let id = self.open(process)?;
        let answer = match answer {
            Answer::Done => Answer::Done,
            Answer::Value(value) => Answer::Value(value.map(Text::from)),
            Answer::Succeeded(succeeded) => Answer::Succeeded(succeeded),
        };
        let at = Self::tick(&mut self.now)?;
        self.end(process, id, ProcessState::Idle, End::Ok { at, answer });
        Ok(id)
    }

    /// Records that the open operation of `process` was not done and never will be.
    pub fn fail(&mut self, process: Process) -> Result<OperationId, Misuse> {
        let id = self.open(process)?;
        let at = Self::tick(&mut self.now)?;
        self.end(process, id, ProcessState::Idle, End::Fail { at });
        Ok(id)
    }

    /// Records that the outcome of the open operation is unknown. The process cannot call again.
    pub fn info(&mut self, process: Process) -> Result<OperationId, Misuse> {
        let id = self.open(process)?;
        let at = Self::tick(&mut self.now)?;
        self.end(process, id, ProcessState::Retired, End::Info { at: Some(at) });
        Ok(id)
    }

    pub fn open(&self, process: Process) -> Result<OperationId, Misuse> {
        match self.processes.get(&process) {
            Some(ProcessState::Open(id)) => Ok(*id),
            _ => Err(Misuse::NotOpen { process }),
        }
    }

    fn end(&mut self, process: Process, id: OperationId, doing: ProcessState, end: End) {
        self.operations[id.0 as usize].end = end;
        self.processes.insert(process, doing);
    }

    fn tick(now: &mut EventNumber) -> Result<EventNumber, Misuse> {
        // The checker uses the last number for "never".
        if *now >= EventNumber::MAX - 1 {
            return Err(Misuse::TooLong);
        }
        *now += 1;
        Ok(*now - 1)
    }
}
