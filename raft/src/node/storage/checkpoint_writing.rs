//! Writes the steps of a checkpoint that has begun, and pauses it while the disk has no space.
//!
//! The space is measured before each step. Another program can still take it during the step. Then the checkpoint pauses too, if
//! the store can repeat that step.

use std::io::ErrorKind;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use tokio::sync::mpsc;

use crate::blocking::Worker;
use crate::state_machine::{CheckpointJob, Cleanup, StateMachine, StateMachineError};

use super::completion::Completion;
use super::space::SpaceCheck;
use super::spare_space::Shortage;
use super::steps::{failed, in_steps, machine_failed};

pub(super) struct CheckpointWriting {
    pub(super) worker: Arc<dyn Worker>,
    pub(super) job: Arc<Mutex<Option<Box<dyn CheckpointJob>>>>,
    pub(super) store: Option<Arc<dyn Cleanup>>,
    pub(super) space: SpaceCheck,
    pub(super) failure: Arc<OnceLock<String>>,
    pub(super) completions: mpsc::UnboundedSender<Completion>,
}

impl CheckpointWriting {
    pub(super) fn run(self) {
        in_steps(Arc::clone(&self.worker), self.completions.clone(), move || self.step());
    }

    /// What one step lacks would only lead to the next wait. So the operator is also asked for the space of the next checkpoint.
    fn paused(&self, mut shortage: Shortage) -> Completion {
        if let Some(needs) = self.store.as_ref().and_then(|store| store.space_needs())
            && !crate::mutant!("shortage-of-one-step")
        {
            let later_bytes = self.space.needed_bytes(needs.checkpoint_bytes);
            shortage.missing_bytes = shortage.missing_bytes.saturating_add(later_bytes);
        }
        Completion::CheckpointPaused { shortage }
    }

    fn step(&self) -> Option<Completion> {
        let needs = self.store.as_ref().and_then(|store| store.space_needs());
        let rest_bytes = needs.map(|needs| needs.running_bytes);
        if let Some(shortage) = rest_bytes.and_then(|bytes| self.space.shortage_of_rest(bytes)) {
            return Some(self.paused(shortage));
        }
        let mut unfinished = self.job.lock().unwrap_or_else(PoisonError::into_inner);
        // It is gone if `close` has finished it.
        let mut job = unfinished.take()?;
        match job.step() {
            Ok(ControlFlow::Continue(bytes)) => {
                if bytes > 0 {
                    let _ = self.completions.send(Completion::CheckpointWritten { bytes });
                }
                *unfinished = Some(job);
                None
            }
            Ok(ControlFlow::Break(last)) => Some(Completion::Checkpointed { last }),
            Err(error) if only_lacks_space(&*job, &error) => {
                crate::sometimes!("store/checkpoint-step-repeated");
                *unfinished = Some(job);
                let rest_bytes = rest_bytes.unwrap_or(0);
                // The disk may show free space that this process cannot get, as under a user's quota.
                let unseen = Shortage { missing_bytes: rest_bytes.max(1) };
                let shortage = self.space.shortage_of_rest(rest_bytes).unwrap_or(unseen);
                Some(self.paused(shortage))
            }
            Err(error) => {
                self.failure.get_or_init(|| machine_failed(&error));
                Some(failed(&error))
            }
        }
    }
}

/// Whether the store is unharmed by a step that has failed with `error`.
fn only_lacks_space(job: &dyn CheckpointJob, error: &StateMachineError) -> bool {
    let is_planted = crate::mutant!("checkpoint-overflows") || crate::mutant!("checkpoint-step-fatal");
    error.source.kind() == ErrorKind::StorageFull && job.can_repeat_step() && !is_planted
}

/// What the disk lacks for all that is not in the store yet. `None` also if the store does not know its needs.
pub(super) fn checkpoint_shortage(store: Option<&dyn Cleanup>, space: &SpaceCheck) -> Option<Shortage> {
    space.shortage(store?.space_needs()?.checkpoint_bytes)
}

/// Finishes the checkpoint that has begun, and writes another one for the entries after it. It is no error if they do not fit: the
/// log has their entries, and the next start applies them again.
pub(super) fn save_all<S: StateMachine>(
    machine: &mut S,
    unfinished: Option<Box<dyn CheckpointJob>>,
) -> Result<(), StateMachineError> {
    let run = |mut job: Box<dyn CheckpointJob>| match job.run() {
        Ok(_) => Ok(ControlFlow::Continue(())),
        Err(error) if only_lacks_space(&*job, &error) => Ok(ControlFlow::Break(())),
        Err(error) => Err(error),
    };
    if let Some(job) = unfinished
        && run(job)?.is_break()
    {
        return Ok(());
    }
    if machine.unsaved_bytes() == 0 {
        return Ok(());
    }
    run(machine.begin_checkpoint()).map(drop)
}
