//! Turns the measurements of a running program into the samples that its agent reports.

use forge_event::{DurationMs, LeaseId};
use forge_protocol::TaskSample;
use std::time::Duration;

/// The shortest period over which a task's CPU usage is averaged. CPU time is counted in steps of 10 ms, so a rate over
/// a shorter period would mostly be noise.
const PERIOD_MIN: Duration = Duration::from_secs(1);

/// A program's total and recent resource usage. Times count from its start.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Gauge {
    whole: Period,
    /// The latest complete period, which lasted at least `PERIOD_MIN`.
    recent: Option<Period>,
    /// The period in progress: the usage measured since `recent` ended.
    open: Period,
}

#[derive(Clone, Copy, Debug, Default)]
struct Period {
    length: Duration,
    cpu_time: Duration,
    peak_memory_bytes: u64,
}

impl Gauge {
    /// Adds what the program has used since the last measurement. `ran` is its total running time so far.
    pub fn add(&mut self, ran: Duration, cpu_time: Duration, peak_memory_bytes: u64) {
        let length = ran.saturating_sub(self.whole.length);
        for period in [&mut self.whole, &mut self.open] {
            period.length += length;
            period.cpu_time += cpu_time;
            period.peak_memory_bytes = period.peak_memory_bytes.max(peak_memory_bytes);
        }
        if self.open.length >= PERIOD_MIN {
            self.recent = Some(std::mem::take(&mut self.open));
        }
    }

    /// Returns the task's use of CPU and memory, or `None` until the first measuring period is complete.
    pub fn sample(&self, lease: LeaseId, ran: Duration) -> Option<TaskSample> {
        let recent = self.recent?;
        Some(TaskSample {
            lease,
            ran: DurationMs(ran.as_millis() as u64),
            cpu_time: DurationMs(self.whole.cpu_time.as_millis() as u64),
            peak_memory_bytes: self.whole.peak_memory_bytes,
            cpus_permille: (recent.cpu_time.as_millis() * 1000 / recent.length.as_millis()) as u32,
            memory_bytes: recent.peak_memory_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_use_falls_while_the_totals_stay() {
        let lease = LeaseId { job: forge_event::JobId(1), shard: 0, attempt: 1 };
        let ms = Duration::from_millis;
        let mut gauge = Gauge::default();
        let mut after = |ran, cpu, memory| {
            gauge.add(ms(ran), ms(cpu), memory);
            let sample = gauge.sample(lease, ms(ran))?;
            Some((sample.cpus_permille, sample.memory_bytes, sample.cpu_time.0, sample.peak_memory_bytes))
        };
        assert_eq!(after(500, 1_000, 900), None);
        assert_eq!(after(1_000, 1_000, 700), Some((2_000, 900, 2_000, 900)));
        assert_eq!(after(3_000, 500, 100), Some((250, 100, 2_500, 900)));
    }
}
