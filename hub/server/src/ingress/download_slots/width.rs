//! Finds how many of a job's *receivers* (assignments whose tasks are downloading inputs) have to be served at once to
//! use the job's whole share of the node's bandwidth.
//!
//! A node does not know its link's capacity, nor whether it or the agent limits a download. So it lets all receivers
//! download for a moment, and measures their total rate. It then serves one receiver, and adds more for as long as the
//! total stays below the measured rate.

use std::time::Duration;

/// The measurement of the total download rate starts only this long after the number of downloads has last grown,
/// because a new connection fills its buffers faster than the link could carry. The delay is extended no further once
/// [`WARM_UP_MAX`] has passed.
const WARM_UP: Duration = Duration::from_secs(1);
const WARM_UP_MAX: Duration = Duration::from_secs(10);
const MEASURED_SECONDS: f64 = 2.0;
/// The link's bandwidth is measured again after this long.
const CYCLE: Duration = Duration::from_secs(30);
/// While downloads take turns, they must together reach this fraction of the measured bandwidth. If they fall behind
/// that by more than [`SLACK_SECONDS`] worth of bytes, more of them are served at once.
const RATE_SHARE_MIN: f64 = 0.9;
const SLACK_SECONDS: f64 = 0.5;
/// An estimate of the bytes that a paused download may still have in network buffers. They use the link's bandwidth
/// without being counted as sent.
const BUFFERED_BYTES: f64 = 131_072.0;

/// What has happened to a job's downloads since the last sample.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sample {
    pub time: Duration,
    pub sent_bytes: u64,
    /// The number of the job's assignments whose tasks are downloading, or waiting to.
    pub contender_count: usize,
    pub download_count: usize,
    pub paused_download_count: usize,
}

#[derive(Debug, Default)]
pub(super) struct Width {
    age: Duration,
    /// The number of downloads when the warm-up last began, and the `age` at which it ends.
    download_count: usize,
    warm_at: Duration,
    /// How many assignments may download at once. `None` while the bandwidth is being measured, when all of them may.
    limit: Option<usize>,
    measured: Throughput,
    /// The throughput since `limit` was last changed.
    current: Throughput,
    /// By how many bytes the downloads have fallen behind the rate that they should reach, as a result of taking turns.
    deficit: f64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Throughput {
    bytes: f64,
    seconds: f64,
}

impl Throughput {
    fn add(&mut self, sample: Sample) {
        self.bytes += sample.sent_bytes as f64;
        self.seconds += sample.time.as_secs_f64();
    }

    fn bytes_per_s(self) -> f64 {
        self.bytes / self.seconds
    }
}

impl Width {
    /// Returns how many of the job's assignments may download at once. There is no limit while the bandwidth is being
    /// measured.
    pub fn limit(&self) -> usize {
        self.limit.unwrap_or(usize::MAX)
    }

    pub fn update(&mut self, sample: Sample) {
        self.age += sample.time;
        match self.limit {
            _ if self.age >= CYCLE => *self = Width::default(),
            Some(limit) => self.widen_if_behind(limit, sample),
            None if sample.contender_count < 2 => *self = Width::default(),
            None if sample.download_count > self.download_count * 9 / 8 && self.age < WARM_UP_MAX => {
                self.download_count = sample.download_count;
                self.warm_at = self.age + WARM_UP;
                self.measured = Throughput::default();
            }
            None if self.age <= self.warm_at => {}
            None => {
                self.measured.add(sample);
                if self.measured.seconds >= MEASURED_SECONDS && self.measured.bytes > 0.0 {
                    self.limit = Some(1);
                }
            }
        }
    }

    /// Lets more assignments download at once if the current ones leave too much of the measured bandwidth unused.
    fn widen_if_behind(&mut self, limit: usize, sample: Sample) {
        let link_rate = self.measured.bytes_per_s();
        self.current.add(sample);
        let shortfall = RATE_SHARE_MIN * link_rate * sample.time.as_secs_f64() - sample.sent_bytes as f64;
        self.deficit = if limit < sample.contender_count { (self.deficit + shortfall).max(0.0) } else { 0.0 };
        if self.deficit <= SLACK_SECONDS * link_rate + BUFFERED_BYTES * sample.paused_download_count as f64 {
            return;
        }
        // The present receivers may be unusually slow, so they do not say for certain how many more are needed.
        let needed = (limit as f64 * link_rate / self.current.bytes_per_s()).ceil() as usize;
        self.limit = Some(needed.clamp(limit + 1, (4 * limit).max(sample.contender_count / 4)));
        self.current = Throughput::default();
        self.deficit = 0.0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(250);
    const MB: f64 = 1e6;

    /// Sends 100 MB to each receiver over a link that they share evenly. All rates are in MB/s. Returns when each is
    /// done.
    fn end_times(link_rate: f64, receiver_rates: &[f64]) -> Vec<f64> {
        let mut width = Width::default();
        let mut left = vec![100.0; receiver_rates.len()];
        let mut ends = vec![0.0; left.len()];
        loop {
            let waiting = Vec::from_iter((0..left.len()).filter(|index| left[*index] > 0.0));
            if waiting.is_empty() {
                return ends;
            }
            let mut served = Vec::from_iter(waiting.iter().copied().take(width.limit()));
            served.sort_by(|a, b| receiver_rates[*a].total_cmp(&receiver_rates[*b]));
            let mut free_rate = link_rate;
            for (position, index) in served.iter().enumerate() {
                let rate = receiver_rates[*index].min(free_rate / (served.len() - position) as f64);
                free_rate -= rate;
                left[*index] -= rate * STEP.as_secs_f64();
            }
            for index in &waiting {
                ends[*index] += STEP.as_secs_f64();
            }
            width.update(Sample {
                time: STEP,
                sent_bytes: ((link_rate - free_rate) * MB * STEP.as_secs_f64()) as u64,
                contender_count: waiting.len(),
                download_count: waiting.len(),
                paused_download_count: waiting.len() - served.len(),
            });
        }
    }

    #[test]
    fn first_receiver_ends_early_on_a_thin_link() {
        let ends = end_times(12.5, &[100.0; 10]);
        assert!(ends[0] < 12.0 && ends[9] < 84.0, "one copy takes 8 s: {ends:?}");
    }

    #[test]
    fn stalled_receiver_holds_up_nobody() {
        let mut rates = [100.0; 10];
        rates[0] = 0.1;
        let ends = end_times(12.5, &rates);
        assert!(ends[1] < 30.0 && ends[9] < 80.0, "nine copies take 72 s: {ends:?}");
    }

    #[test]
    fn turns_cost_little_if_the_receivers_are_the_limit() {
        for count in [2, 10, 1000] {
            let ends = end_times(1e6, &vec![2.0; count]);
            assert!(ends.iter().all(|end| *end < 56.0), "without turns, {count} take 50 s: {:?}", ends.last());
        }
    }
}
