//! Holds a job or a task of a node at one of its [steps](crate::plan::race), while the rest of the run goes on.
//!
//! A task simply waits. A job is an ordinary function, and all nodes share one thread. So while a step is awaited, jobs run on a stack
//! of their own, which is put aside in the middle of the job. Unlike a second thread, that keeps the run deterministic.
//!
//! At most one job or task is held at a time.

use std::cell::{Cell, RefCell};
use std::ptr::NonNull;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use raft::clock::BoxFuture;
use raft::internal::{STEP_HOOKS, StepHooks};
use tokio::sync::oneshot;

use crate::cluster::probes;

/// As much as the thread of a real worker has.
const STACK_BYTES: usize = 2 << 20;

/// Completes with an error when the hold ends.
pub(super) type Release = oneshot::Receiver<()>;
type Job = Coroutine<(), Release, ()>;

struct Awaited {
    step: &'static str,
    skips: u8,
    caught: oneshot::Sender<Hold>,
}

thread_local! {
    static AWAITED: RefCell<Option<Awaited>> = const { RefCell::new(None) };
    /// Suspends the job that runs now. It is set only while that job's own code runs.
    static YIELDER: Cell<Option<NonNull<Yielder<(), Release>>>> = const { Cell::new(None) };
    static HELD_JOB: RefCell<Option<Job>> = const { RefCell::new(None) };
    static SPARE_STACK: RefCell<Option<DefaultStack>> = const { RefCell::new(None) };
}

/// A job or a task that stands still. Dropping this lets it go on.
pub struct Hold {
    /// In a cluster of the operator, this is the number of the host.
    pub node: u8,
    /// What the timeline calls it.
    pub name: String,
    release: oneshot::Sender<()>,
}

impl Hold {
    /// False if the task was cancelled, or its process was killed.
    pub fn lasts(&self) -> bool {
        !self.release.is_closed()
    }
}

/// Holds the node that reaches `step` after it has passed `skips` times. Dropping the result ends the wait.
pub(crate) fn await_step(step: &'static str, skips: u8) -> oneshot::Receiver<Hold> {
    STEP_HOOKS.set(Some(StepHooks { of_job: hold_job, of_task: hold_task }));
    let (caught, hold) = oneshot::channel();
    AWAITED.set(Some(Awaited { step, skips, caught }));
    hold
}

pub(super) fn is_step_awaited() -> bool {
    AWAITED.with_borrow(|awaited| awaited.as_ref().is_some_and(|it| !it.caught.is_closed()))
}

/// Begins a hold, if this is the step that is awaited.
fn catch(step: &str) -> Option<Release> {
    AWAITED.with_borrow_mut(|slot| {
        let awaited = slot.as_mut().filter(|awaited| awaited.step == step)?;
        let (node, name) = probes::current_node()
            .map(|node| (node, format!("n{node}")))
            .or_else(probes::current_other_host)?;
        if awaited.skips > 0 {
            awaited.skips -= 1;
            return None;
        }
        let (release, released) = oneshot::channel();
        slot.take()?.caught.send(Hold { node, name, release }).ok()?;
        Some(released)
    })
}

fn hold_task(step: &'static str) -> Option<BoxFuture<'static, ()>> {
    let released = catch(step)?;
    Some(Box::pin(async move { _ = released.await }))
}

#[expect(unsafe_code, reason = "a step is many calls below the function that gets the yielder")]
fn hold_job(step: &'static str) {
    let Some(yielder) = YIELDER.get() else { return };
    let Some(released) = catch(step) else { return };
    YIELDER.set(None);
    // SAFETY: `run` sets the pointer inside the coroutine that owns the yielder, and it is cleared before that coroutine is suspended,
    // and when it ends. So this code runs on that coroutine's stack, and the yielder is alive.
    unsafe { yielder.as_ref() }.suspend(released);
}

/// Runs a job so that it can be held. If it is, returns what to wait for before [`finish_held_job`].
pub(super) fn run(job: impl FnOnce() + 'static) -> Option<Release> {
    let stack =
        SPARE_STACK.take().unwrap_or_else(|| DefaultStack::new(STACK_BYTES).expect("memory for a stack"));
    let job = Coroutine::with_stack(stack, move |yielder, ()| {
        let _cleared_at_the_end = ClearYielder;
        YIELDER.set(Some(NonNull::from(yielder)));
        job();
    });
    resume(job)
}

/// Also clears it if the job panics.
struct ClearYielder;

impl Drop for ClearYielder {
    fn drop(&mut self) {
        YIELDER.set(None);
    }
}

fn resume(mut job: Job) -> Option<Release> {
    match job.resume(()) {
        CoroutineResult::Yield(released) => {
            HELD_JOB.set(Some(job));
            Some(released)
        }
        CoroutineResult::Return(()) => {
            SPARE_STACK.set(Some(job.into_stack()));
            None
        }
    }
}

/// Runs the rest of the job that is held, if there is one. If its process was killed, its disk is off, and it changes nothing.
pub(crate) fn finish_held_job() {
    if let Some(job) = HELD_JOB.take() {
        resume(job);
    }
}

/// Runs a job in the middle of another one. It is not held, because the other one would be held with it, wherever that is.
pub(super) fn run_nested(job: impl FnOnce()) {
    let outer = YIELDER.take();
    job();
    YIELDER.set(outer);
}

/// Ends a run. A job that is still held is never continued, because nothing that it uses is left.
pub(crate) fn end() {
    drop(AWAITED.take());
    std::mem::forget(HELD_JOB.take());
}
