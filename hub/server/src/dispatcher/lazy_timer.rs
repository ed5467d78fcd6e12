//! A timer that is allocated on first use, to keep idle sessions small.

use std::pin::Pin;
use tokio::time::{Instant, Sleep};

#[derive(Default)]
pub(super) struct LazyTimer(Option<Pin<Box<Sleep>>>);

impl LazyTimer {
    /// Waits until `at`, or forever if `at` is `None`. May wake early, so callers must check the time. Cancel safe.
    ///
    /// Postponing `at` does not reset the timer: one early wake-up is cheaper than a reset for every shard.
    pub async fn wait_until(&mut self, at: Option<Instant>) {
        let Some(at) = at else { return std::future::pending().await };
        let sleep = self.0.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(at)));
        if sleep.is_elapsed() || sleep.deadline() > at {
            sleep.as_mut().reset(at);
        }
        sleep.await;
    }

    /// Frees the timer.
    pub fn clear(&mut self) {
        self.0 = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn postponed_timer_wakes_early_then_on_time() {
        let start = Instant::now();
        let mut timer = LazyTimer::default();
        let [first, then] = [1, 3].map(|s| start + Duration::from_secs(s));
        assert!(timer.wait_until(Some(first)).now_or_never().is_none());
        timer.wait_until(Some(then)).await;
        assert_eq!(start.elapsed().as_secs(), 1);
        timer.wait_until(Some(then)).await;
        assert_eq!(start.elapsed().as_secs(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn advanced_timer_wakes_on_time() {
        let start = Instant::now();
        let mut timer = LazyTimer::default();
        let [later, sooner] = [3, 1].map(|s| start + Duration::from_secs(s));
        assert!(timer.wait_until(Some(later)).now_or_never().is_none());
        timer.wait_until(Some(sooner)).await;
        assert_eq!(start.elapsed().as_secs(), 1);
    }
}
