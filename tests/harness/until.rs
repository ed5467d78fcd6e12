//! Waiting and polling with a deadline.

use forge_local_cluster::{WAIT, wait_until};

/// Waits for a future.
///
/// # Panics
/// After [`WAIT`], with `what` in the message.
pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    let done = tokio::time::timeout(WAIT, future).await;
    done.unwrap_or_else(|_| panic!("timed out after {} s waiting for: {what}", WAIT.as_secs()))
}

/// Calls `poll` until it returns `Some`.
///
/// # Panics
/// After [`WAIT`], with `what` in the message.
pub async fn until<T>(what: &str, poll: impl AsyncFnMut() -> Option<T>) -> T {
    wait_until(what, poll).await.unwrap_or_else(|error| panic!("{error}"))
}

/// Calls `condition` until it returns true.
///
/// # Panics
/// After [`WAIT`], with `what` in the message.
pub async fn until_true(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    until(what, async move || if condition().await { Some(()) } else { None }).await;
}
