//! Latency and bandwidth between endpoints. Unlike faults, they last until the end of a run.

use super::Endpoint;
use crate::rng::SimRng;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// One-way delays of an access link. A round trip between two of the longest takes 300 ms.
const DELAYS_MS: [u64; 4] = [0, 20, 40, 75];
const NODE_MBITS: [u64; 2] = [10, 50];
const OTHER_MBITS: [u64; 3] = [1, 4, 50];

/// The links that connect the endpoints to a backbone without delay. By default, they take no time.
#[derive(Default)]
pub struct Geography {
    seed: Option<u64>,
    links: BTreeMap<Endpoint, AccessLink>,
}

struct AccessLink {
    delay: Duration,
    mbits: u64,
    /// When the link will have transmitted everything that is queued on it.
    free_at: Instant,
}

impl Geography {
    pub fn wide_area(seed: u64) -> Geography {
        Geography { seed: Some(seed), links: BTreeMap::new() }
    }

    fn link(&mut self, of: Endpoint) -> Option<&mut AccessLink> {
        let seed = self.seed?;
        Some(self.links.entry(of).or_insert_with(|| {
            let mut rng = SimRng::of(seed, &format!("link of {of:?}"));
            let mbits = *rng.pick(if matches!(of, Endpoint::Node(_)) { &NODE_MBITS[..] } else { &OTHER_MBITS });
            AccessLink { delay: Duration::from_millis(*rng.pick(&DELAYS_MS)), mbits, free_at: Instant::now() }
        }))
    }

    /// Returns the one-way delay between two endpoints.
    pub(super) fn delay(&mut self, from: Endpoint, to: Endpoint) -> Duration {
        [from, to].into_iter().filter_map(|end| Some(self.link(end)?.delay)).sum()
    }

    /// Queues a message on its sender's link, and returns how long it takes to arrive.
    pub(super) fn send(&mut self, from: Endpoint, to: Endpoint, bytes: usize) -> Duration {
        let (now, Some(link)) = (Instant::now(), self.link(from)) else { return Duration::ZERO };
        link.free_at = link.free_at.max(now) + Duration::from_micros(8 * bytes as u64 / link.mbits);
        (link.free_at - now) + self.delay(from, to)
    }
}
