//! Tells open pages that the log has grown. Each page then reads itself again.

use crate::Site;
use crate::security::PageResult;
use crate::session::Session;
use axum::extract::State;
use axum::http::HeaderValue;
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use forge_api::{Code, Problem};
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// A busy log grows thousands of times a second.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// All open pages together may take one of so many parts of a core for their updates.
const PARTS: u32 = 10;
/// The browser then connects again, and its key is checked.
const LENGTH: Duration = Duration::from_secs(300);
const HEARTBEAT: Duration = Duration::from_secs(15);
/// Open pages of one API key that are kept up to date.
const PAGES_PER_KEY: u32 = 200;

/// How often open pages may read themselves again.
#[derive(Default)]
pub struct Throttle {
    open_count: AtomicU32,
    /// Moving mean of the time that a page takes. Units: µs.
    page_us: AtomicU32,
    /// Open pages of each API key.
    open: Mutex<HashMap<String, u32>>,
}

impl Throttle {
    fn open(&self) -> MutexGuard<'_, HashMap<String, u32>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a page that took this long.
    pub fn record(&self, took: Duration) {
        let (took, mean) = (took.as_micros().min(10_000_000) as u32, self.page_us.load(Ordering::Relaxed));
        // Some pages that are counted at the same time may be lost, which does not matter for a mean.
        self.page_us.store(mean - mean / 16 + took / 16, Ordering::Relaxed);
    }

    fn interval(&self) -> Duration {
        let all = Duration::from_micros(self.page_us.load(Ordering::Relaxed).into())
            * self.open_count.load(Ordering::Relaxed);
        (all * PARTS).clamp(INTERVAL_MIN, INTERVAL_MAX)
    }
}

/// An open page. It counts until it is dropped.
struct OpenPage {
    site: Arc<Site>,
    key: String,
}

impl OpenPage {
    /// `None` if this API key has as many as it may.
    fn new(site: Arc<Site>, key: String) -> Option<OpenPage> {
        let mut open = site.throttle.open();
        let count = open.entry(key.clone()).or_insert(0);
        if *count >= PAGES_PER_KEY {
            return None;
        }
        *count += 1;
        drop(open);
        site.throttle.open_count.fetch_add(1, Ordering::Relaxed);
        Some(OpenPage { site, key })
    }
}

impl Drop for OpenPage {
    fn drop(&mut self) {
        self.site.throttle.open_count.fetch_sub(1, Ordering::Relaxed);
        let mut open = self.site.throttle.open();
        if let Some(count) = open.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.key);
            }
        }
    }
}

/// A stream of log indices.
pub async fn stream(State(site): State<Arc<Site>>, session: Session) -> PageResult {
    let page = OpenPage::new(site.clone(), session.key.id).ok_or_else(|| {
        let detail = format!("this API key has {PAGES_PER_KEY} open pages on this node; close some");
        Problem::new(Code::RateLimited, detail)
    })?;
    let (applied, end) = (site.applied.clone(), Instant::now() + LENGTH);
    let indices = futures::stream::unfold((applied, page), move |(mut applied, page)| async move {
        let changed = timeout_at(end, applied.changed());
        // Otherwise the node would wait for its readers when it stops.
        let changed = page.site.shutdown.run_until_cancelled(changed).await;
        changed?.ok()?.ok()?;
        sleep(page.site.throttle.interval()).await;
        // Events since `changed` may be missing in an answer that pages share, so they count as a change of their own.
        let index = applied.borrow().0;
        Some((Ok::<_, Infallible>(Event::default().data(index.to_string())), (applied, page)))
    });
    let mut response = Sse::new(indices).keep_alive(KeepAlive::new().interval(HEARTBEAT)).into_response();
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
        assert!((4.9..=5.0).contains(&interval), "100 pages of 5 ms each take 0.5 s, a tenth of {interval} s");
    }
}
