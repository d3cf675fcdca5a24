//! Preemption points: where the simulator runs other storage jobs in the middle of one. A normal build has none.

/// Marks a place in a job where jobs of other workers can get in between, such as before a lock is taken. The caller must
/// hold no lock that they need, except that of the state machine. Only a simulation does anything here.
#[inline]
pub fn preemption_point() {
    #[cfg(madsim)]
    if let Some(preempt) = PREEMPT.take() {
        if preempt() {
            crate::sometimes!("storage/job-between-two-locks");
        }
        PREEMPT.set(Some(preempt));
    }
}

#[cfg(madsim)]
thread_local! {
    /// Set by the simulator during a job. May run other jobs, and returns whether it did.
    #[doc(hidden)]
    pub static PREEMPT: std::cell::Cell<Option<Box<dyn Fn() -> bool>>> = const { std::cell::Cell::new(None) };
}
