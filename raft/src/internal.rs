//! What only the other crates of raftkv need. It is not offered to other programs, and can change in any release.

use tokio::task::JoinHandle;

use crate::clock::BoxFuture;

/// Like `tokio::spawn`, at the cost of one more allocation. Use it unless a task is spawned for each request.
///
/// tokio compiles some hundred functions for each type of future that is spawned. All boxed futures with the same output share them.
#[track_caller]
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let task: BoxFuture<'static, T> = Box::pin(task);
    tokio::spawn(task)
}
