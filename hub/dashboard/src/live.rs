//! Live updates: a server-sent event stream that tells open pages when to refresh.
//!
//! A page is refreshed when the log grows or running shards make progress. It also shows things that change without
//! either, such as the nodes' health, ages and the login's own validity. So an idle page is refreshed too, at a slower
//! pace. A change of health is shown at once, even if the CPU budget has stretched the interval.

use crate::Site;
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::State;
use axum::http::HeaderValue;
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use forge_api::cluster::MemberState;
use forge_api::{Code, Problem};
use forge_event::EventIndex;
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Bounds of the refresh interval. A busy log grows thousands of times per second.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The least refresh interval while there are no events and no progress.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// CPU budget for live updates, as a fraction of one CPU.
const CPU_BUDGET: f64 = 0.1;
/// Lifetime of a stream. The browser then reconnects, which checks its API key again.
const STREAM_LIFETIME: Duration = Duration::from_secs(300);
/// How often a quiet stream shows that its node is alive. `live.js` depends on this value.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// Maximum number of concurrent streams per API key.
const STREAMS_PER_KEY_MAX: u32 = 200;

/// How the cluster is doing, as far as one node knows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Health {
    /// Whether the cluster has a working leader. Without one, the node's state may be out of date.
    pub has_quorum: bool,
    pub nodes: Vec<MemberState>,
}

/// Adapts the refresh interval to the number of open pages and their render time.
#[derive(Default)]
pub struct Throttle {
    open_count: AtomicU32,
    /// Exponential moving average of the render time, in microseconds.
    page_us: AtomicU32,
    /// Number of open pages by API key.
    open: Mutex<HashMap<String, u32>>,
}

impl Throttle {
    fn open(&self) -> MutexGuard<'_, HashMap<String, u32>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the render time of a page.
    pub fn record(&self, took: Duration) {
        // A page counts for at most 10 seconds, and has a weight of 1/16 in the average.
        let took = took.as_micros().min(10_000_000) as u32;
        let mean = self.page_us.load(Ordering::Relaxed);
        // Concurrent updates can overwrite each other, which is harmless for an average.
        self.page_us.store(mean - mean / 16 + took / 16, Ordering::Relaxed);
    }

    /// Returns the refresh interval at which rendering all open pages takes [`CPU_BUDGET`], within its bounds.
    fn interval(&self) -> Duration {
        let total = Duration::from_micros(self.page_us.load(Ordering::Relaxed).into())
            * self.open_count.load(Ordering::Relaxed);
        total.div_f64(CPU_BUDGET).clamp(INTERVAL_MIN, INTERVAL_MAX)
    }
}

/// A guard that counts a page as open until it is dropped.
struct OpenPage {
    site: Arc<Site>,
    key: String,
}

impl OpenPage {
    /// Counts one more live page for the API key with the ID `key`, until the result is dropped. Returns `None` if the
    /// key has reached [`STREAMS_PER_KEY_MAX`].
    fn new(site: Arc<Site>, key: String) -> Option<OpenPage> {
        let mut pages_by_key = site.throttle.open();
        let count = pages_by_key.entry(key.clone()).or_insert(0);
        if *count >= STREAMS_PER_KEY_MAX {
            return None;
        }
        *count += 1;
        drop(pages_by_key);
        site.throttle.open_count.fetch_add(1, Ordering::Relaxed);
        Some(OpenPage { site, key })
    }
}

impl Drop for OpenPage {
    fn drop(&mut self) {
        self.site.throttle.open_count.fetch_sub(1, Ordering::Relaxed);
        let mut pages_by_key = self.site.throttle.open();
        if let Some(count) = pages_by_key.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                pages_by_key.remove(&self.key);
            }
        }
    }
}

/// What an open page has been told about.
struct Follower {
    page: OpenPage,
    applied: watch::Receiver<EventIndex>,
    progress: watch::Receiver<()>,
    /// `None` until the first refresh, which covers whatever has changed since the page was rendered.
    health: Option<Health>,
}

impl Follower {
    /// Waits until the page should be refreshed, and returns the log index.
    async fn next_refresh(&mut self) -> u64 {
        let site = self.page.site.clone();
        let since = Instant::now();
        let mut has_news = false;
        loop {
            // News is noted before the sleep, so that it is older than any cached response when the page asks.
            has_news |= self.applied.has_changed().unwrap_or(false) || self.progress.has_changed().unwrap_or(false);
            self.applied.mark_unchanged();
            self.progress.mark_unchanged();
            sleep(INTERVAL_MIN).await;
            let health = Some((site.health)());
            let interval = site.throttle.interval().max(if has_news { INTERVAL_MIN } else { IDLE_INTERVAL });
            if health != self.health || since.elapsed() >= interval {
                self.health = health;
                return self.applied.borrow().0;
            }
        }
    }
}

/// Streams the node's log index whenever pages may have changed.
pub async fn stream(State(site): State<Arc<Site>>, session: Session) -> PageResult {
    let page = OpenPage::new(site.clone(), session.key.id).ok_or_else(|| {
        let detail = format!("this API key has reached the limit of {STREAMS_PER_KEY_MAX} live pages; close some tabs");
        Problem::new(Code::RateLimited, detail)
    })?;
    let end = Instant::now() + STREAM_LIFETIME;
    let follower = Follower { page, applied: site.applied.clone(), progress: site.progress.clone(), health: None };
    let indices = futures::stream::unfold(follower, move |mut follower| async move {
        // Open streams must not delay the node's shutdown.
        let shutdown = follower.page.site.shutdown.clone();
        let index = shutdown.run_until_cancelled(follower.next_refresh()).await.filter(|_| Instant::now() < end)?;
        Some((Ok::<_, Infallible>(Event::default().data(index.to_string())), follower))
    });
    // Send heartbeats as events with data. Scripts cannot see SSE comments, and must tell a quiet stream from a dead
    // one.
    let heartbeat = KeepAlive::new().interval(HEARTBEAT).event(Event::default().event("heartbeat").data("alive"));
    let mut response = Sse::new(indices).keep_alive(heartbeat).into_response();
    // Keeps a proxy such as nginx from buffering the events.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_open_pages_are_updated_less_often() {
        let throttle = Throttle::default();
        assert_eq!(throttle.interval(), INTERVAL_MIN);
        (0..200).for_each(|_| throttle.record(Duration::from_millis(5)));
        throttle.open_count.store(100, Ordering::Relaxed);
        let interval = throttle.interval().as_secs_f64();
        assert!((4.9..=5.0).contains(&interval), "expected 5 s for 100 pages of 5 ms each, got {interval} s");
    }
}
