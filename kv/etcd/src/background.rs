//! Work that takes a lot of processor time. It runs on threads of its own, so that other requests need not wait for it.

use tokio::sync::Semaphore;
use tonic::Status;

/// Runs `job` when one of the `places` is free. The number of places limits how much runs at the same time.
pub(crate) async fn run<T: Send + 'static>(
    places: &'static Semaphore,
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let place = places.acquire().await;
    let job = move || {
        // The job goes on when the client gives up, and so it keeps its place.
        let _place = place;
        job()
    };
    tokio::task::spawn_blocking(job).await.map_err(|error| Status::internal(error.to_string()))
}
