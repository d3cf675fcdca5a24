//! Runs a long job of the state machine in steps, so that other jobs of its worker can run in between, and reports its failure.

use std::io::ErrorKind;
use std::sync::Arc;

use tokio::sync::mpsc;

use crate::blocking::Worker;
use crate::state_machine::StateMachineError;

use super::completion::Completion;

/// Runs `step` as one job after another, until it returns a result or the node has stopped.
pub(super) fn in_steps(
    worker: Arc<dyn Worker>,
    completions: mpsc::UnboundedSender<Completion>,
    mut step: impl FnMut() -> Option<Completion> + Send + 'static,
) {
    let next = Arc::clone(&worker);
    worker.submit(Box::new(move || {
        if completions.is_closed() {
            return;
        }
        match step() {
            Some(completion) => _ = completions.send(completion),
            None => in_steps(next, completions, step),
        }
    }));
}

pub(super) fn machine_failed(error: &StateMachineError) -> String {
    let advice = match error.source.kind() {
        // The error says which program to use.
        ErrorKind::Unsupported => "",
        _ => ": check the disk and start it again",
    };
    format!("the state machine: {error}; the node stops{advice}")
}

pub(super) fn failed(error: &StateMachineError) -> Completion {
    Completion::Failed(machine_failed(error))
}
