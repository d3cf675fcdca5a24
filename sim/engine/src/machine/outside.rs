//! A fake of a service outside the cluster, as the user's tasks see it. `tasks` decides what happens to each request.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use raft::clock::BoxFuture;

/// What a request does when it arrives.
pub(crate) type Request = Box<dyn FnOnce() + Send>;
/// Carries a request from one member to the fake, and waits for the answer.
pub(crate) type Link = Arc<dyn Fn(Request) -> BoxFuture<'static, Result<(), NoAnswer>> + Send + Sync>;

/// The one fake of a run.
pub(crate) struct Fake<T> {
    create: fn() -> T,
    /// Created within the run, where the order of a hash map follows from the seed.
    state: OnceLock<Mutex<T>>,
}

impl<T> Fake<T> {
    pub(crate) fn new(create: fn() -> T) -> Arc<Self> {
        Arc::new(Self { create, state: OnceLock::new() })
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        let state = self.state.get_or_init(|| Mutex::new((self.create)()));
        // A final check that is not met yet panics while it holds the lock.
        state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A member's connection to your fake `T` of a service outside the cluster, such as a payment provider. See
/// [`test!`](crate::test).
///
/// All members reach the same fake, and it never crashes.
pub struct Outside<T> {
    pub(crate) fake: Arc<Fake<T>>,
    pub(crate) link: Link,
}

impl<T> Clone for Outside<T> {
    fn clone(&self) -> Self {
        Self { fake: Arc::clone(&self.fake), link: Arc::clone(&self.link) }
    }
}

impl<T: Send + 'static> Outside<T> {
    /// Runs `request` on the fake, as if over a network, and returns its result. If it panics, the run fails.
    ///
    /// A request that was sent can arrive although the member has crashed or the future was dropped.
    ///
    /// # Errors
    /// The request or its answer was lost, or the request is still on its way. That happens only until the faults of the run end.
    pub async fn call<R: Send + 'static>(
        &self,
        request: impl FnOnce(&mut T) -> R + Send + 'static,
    ) -> Result<R, NoAnswer> {
        let fake = Arc::clone(&self.fake);
        let (sender, answer) = std::sync::mpsc::channel();
        // Sending fails if the caller has given up.
        (self.link)(Box::new(move || _ = sender.send(request(&mut fake.lock())))).await?;
        answer.try_recv().map_err(|_| NoAnswer)
    }
}

/// The [outside service](Outside) has not answered in time. The request may have been done, or may still be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NoAnswer;

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the outside service has not answered in time")
    }
}

impl std::error::Error for NoAnswer {}
