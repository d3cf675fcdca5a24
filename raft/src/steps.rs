//! Marks the steps of jobs and streams, so that the simulator can hold them there while something else happens.
//!
//! A race between a job and an event, such as a copy of the store and a snapshot that replaces that store, needs the event to fall
//! between two particular lines. Random timing hardly ever does that. So a simulated run picks a step, holds the job there, and lets
//! the event complete. Other builds contain nothing of this.
//!
//! A name has the form `job/what-has-happened`. `sim/engine/steps.txt` lists them, and a test keeps that list equal to the source.

#[cfg(madsim)]
use std::cell::Cell;

#[cfg(madsim)]
use crate::clock::BoxFuture;

/// How a simulation holds jobs and tasks. Both functions get the name of the step.
#[cfg(madsim)]
#[derive(Clone, Copy)]
pub struct StepHooks {
    /// Returns when the job may go on.
    pub of_job: fn(&'static str),
    /// Returns what the task must wait for, if anything.
    pub of_task: fn(&'static str) -> Option<BoxFuture<'static, ()>>,
}

#[cfg(madsim)]
thread_local! {
    /// Set by the simulator during a run.
    pub static STEP_HOOKS: Cell<Option<StepHooks>> = const { Cell::new(None) };
}

/// Marks a step in the job of a worker. All other threads may go on here, so the caller must hold no lock that they take.
#[inline]
pub fn job_step(_name: &'static str) {
    #[cfg(madsim)]
    if let Some(hooks) = STEP_HOOKS.get() {
        (hooks.of_job)(_name);
    }
}

/// Marks a step of a task. Put it next to another `await`, where the task can be delayed anyway.
#[inline]
pub async fn task_step(_name: &'static str) {
    #[cfg(madsim)]
    if let Some(hold) = STEP_HOOKS.get().and_then(|hooks| (hooks.of_task)(_name)) {
        hold.await;
    }
}
