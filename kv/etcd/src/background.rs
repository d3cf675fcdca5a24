//! Work that takes a lot of processor time. It runs on threads of its own, so that other requests need not wait for it.

use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tonic::Status;

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs a step of a stream as a task, which ends when the result is dropped.
///
/// A stream is not polled while its client does not read. A step that waited in a shared queue would then keep its place for
/// ever, and block other clients.
pub(crate) fn detach<T, F>(step: F) -> impl Future<Output = Result<T, Status>> + use<T, F>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Status>> + Send + 'static,
{
    let task = tokio::spawn(step);
    let abort = AbortOnDrop(task.abort_handle());
    async move {
        let _abort = abort;
        task.await.map_err(|error| Status::internal(error.to_string()))?
    }
}

/// Runs `job` when one of the `places` is free. The number of places limits how much runs at the same time.
pub(crate) async fn run<T: Send + 'static>(
    places: &'static Semaphore,
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    detach(async move {
        let place = places.acquire().await;
        let job = move || {
            // The job goes on when the client gives up, and so it keeps its place.
            let _place = place;
            job()
        };
        tokio::task::spawn_blocking(job).await.map_err(|error| Status::internal(error.to_string()))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_job_frees_its_place_although_nobody_polls_it() {
        static PLACES: Semaphore = Semaphore::const_new(1);
        let all = PLACES.acquire().await.unwrap();
        let mut stalled = Box::pin(run(&PLACES, || 1));
        assert!(futures_util::FutureExt::now_or_never(stalled.as_mut()).is_none());
        tokio::task::yield_now().await;
        drop(all);
        assert_eq!(run(&PLACES, || 2).await.unwrap(), 2);
        assert_eq!(stalled.await.unwrap(), 1);
    }
}
