//! A short-lived cache for expensive API responses that many open pages request at the same time.

use axum::body::Bytes;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// An entry lives this many times longer than its request took, which limits each query to about 1% of a CPU.
const TTL_FACTOR: u32 = 100;
/// Maximum lifetime of an entry. Pages refresh at least one second after an event, and must not get an older response.
const TTL_MAX: Duration = Duration::from_secs(1);
const ENTRIES_MAX: usize = 1000;

/// Response bodies by cache key. A cache key must include the API key, because responses depend on it.
#[derive(Default)]
pub struct ResponseCache(Mutex<HashMap<String, Entry>>);

struct Entry {
    expires: Instant,
    body: Bytes,
}

impl ResponseCache {
    pub fn get(&self, key: &str) -> Option<Bytes> {
        let entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.get(key).filter(|entry| Instant::now() < entry.expires).map(|entry| entry.body.clone())
    }

    /// Caches the response to a request that was sent at `started`, unless the cache is full.
    pub fn insert(&self, key: String, body: Bytes, started: Instant) {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if entries.len() >= ENTRIES_MAX {
            entries.retain(|_, entry| now < entry.expires);
        }
        if entries.len() < ENTRIES_MAX {
            // The longer a request took, the longer its response stays in the cache.
            let expires = started + ((now - started) * TTL_FACTOR).min(TTL_MAX);
            entries.insert(key, Entry { expires, body });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn ttl_is_proportional_to_the_request_duration() {
        let cache = ResponseCache::default();
        let started = Instant::now();
        tokio::time::advance(Duration::from_millis(8)).await;
        cache.insert("k5 /v1/jobs/summary".into(), "7".into(), started);
        tokio::time::advance(Duration::from_millis(791)).await;
        assert_eq!(cache.get("k5 /v1/jobs/summary"), Some("7".into()));
        assert_eq!(cache.get("k6 /v1/jobs/summary"), None);
        tokio::time::advance(Duration::from_millis(1)).await;
        assert_eq!(cache.get("k5 /v1/jobs/summary"), None);
    }
}
