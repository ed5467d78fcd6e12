//! Simulates annual losses: a Poisson number of events, each sampled in proportion to its rate.
//!
//! A year's uniforms come in pairs from the Philox blocks at positions `2⁶³ + 2²⁰·year + block`. Uniform 0 determines
//! the event count by inverting the Poisson CDF. Uniform `k` selects event `k`: the first whose cumulative rate exceeds
//! `u · total rate`.

use super::{checkpoint, unreadable};
use crate::host::{Host, Stop};
use crate::random::Generator;
use alloc::vec::Vec;
use core::ops::Range;
use forge_adapters::cat_model::elt::{floats, pieces};
use forge_adapters::cat_model::exports::Occurrence;
use forge_adapters::cat_model::formats::{EVENT_BYTES, RATE_MAX, ShardResult, YEAR_BYTES, encode};
use forge_event::Digest;

/// Number of years between progress reports.
const BATCH: u64 = 1024;

/// Simulates a range of years, and stores the losses of each. With `lists_events`, their events follow.
///
/// # Errors
/// Fails if the host does, or with `blob_unreadable` if the events do not match the payload.
pub fn run(
    events: &Digest,
    event_count: u64,
    generator: Generator,
    range: Range<u64>,
    lists_events: bool,
    host: &mut dyn Host,
) -> Result<Vec<u8>, Stop> {
    let first = range.start;
    let years = range.end - range.start;
    if event_count.checked_mul(EVENT_BYTES as u64) != Some(host.blobs().bytes(events)?) {
        return Err(unreadable("the events"));
    }
    let mut losses = Vec::with_capacity(event_count as usize);
    let mut rates = Vec::with_capacity(event_count as usize);
    for piece in pieces::<EVENT_BYTES>(host.blobs(), *events, event_count) {
        for [gross, ground_up, rate] in piece?.iter().map(|event| floats(event)) {
            losses.push([gross, ground_up]);
            rates.push(rate);
        }
    }
    let table = Table::new(losses, rates).ok_or_else(|| unreadable("the events"))?;
    let mut year_losses = Vec::with_capacity(years as usize * YEAR_BYTES);
    let mut occurrences = Vec::new();
    for year in range {
        if (year - first).is_multiple_of(BATCH) {
            host.progress(year - first, years)?;
            if year > first && !lists_events {
                checkpoint(host, year - first, years, &year_losses)?;
            }
        }
        let losses = table.year(&generator, year, |event| {
            if lists_events {
                occurrences.extend(Occurrence { year: year as u32, event: event as u32 }.encode());
            }
        });
        year_losses.extend_from_slice(losses.map(f64::to_le_bytes).as_flattened());
    }
    host.progress(years, years)?;
    let (blob, _) = host.blobs().put(&mut [year_losses, occurrences].into_iter().map(Ok))?;
    Ok(encode(&ShardResult { cells: years, blob }))
}

/// The event loss table, prepared for sampling.
#[derive(Debug)]
pub struct Table {
    /// Gross and ground-up loss of each event.
    losses: Vec<[f64; 2]>,
    /// For each storm in the table, the sum of the annual rates of that storm and all storms before it.
    rates: Vec<f64>,
    /// Poisson CDF of the annual event count.
    counts: Vec<f64>,
}

impl Table {
    /// Builds the table from each event's losses and cumulative rate. Returns `None` if the rates are unsorted or
    /// exceed [`RATE_MAX`].
    pub fn new(losses: Vec<[f64; 2]>, rates: Vec<f64>) -> Option<Table> {
        let is_valid = rates.iter().all(|rate| (0.0..=RATE_MAX + 1.0).contains(rate)) && rates.is_sorted();
        if !is_valid {
            return None;
        }
        let counts = counts(rates.last().copied().unwrap_or(0.0));
        Some(Table { losses, rates, counts })
    }

    /// Returns one year's aggregate gross and ground-up loss, summed in sampling order. Calls `on_event` with the
    /// position of each event that is drawn.
    pub fn year(&self, generator: &Generator, year: u64, mut on_event: impl FnMut(usize)) -> [f64; 2] {
        // Each year has its own range of the generator's counters. The top bit keeps them apart from those that perturb
        // tracks.
        let first_block = 1 << 63 | year << 20;
        let [u, first_event] = generator.uniforms(first_block);
        let later_events = (1..).flat_map(|block| generator.uniforms(first_block | block));

        // Draw the number of events by inverting the Poisson CDF in `counts`.
        let count = self.counts.partition_point(|p| *p < u).min(self.counts.len() - 1);
        let total_rate = self.rates.last().copied().unwrap_or(0.0);
        let mut sum = [0.0; 2];
        for u in core::iter::once(first_event).chain(later_events).take(count) {
            let mark = u * total_rate;
            // Pick the first event whose cumulative rate exceeds `mark`, a random point between 0 and the total rate.
            // If `mark` has rounded up to the total, there is none, so pick the last event with a nonzero rate.
            let event = if mark < total_rate {
                self.rates.partition_point(|rate| *rate <= mark)
            } else {
                self.rates.partition_point(|rate| *rate < total_rate)
            };
            on_event(event);
            sum = [sum[0] + self.losses[event][0], sum[1] + self.losses[event][1]];
        }
        sum
    }
}

/// Tabulates the Poisson CDF until it stops increasing in double precision.
fn counts(rate: f64) -> Vec<f64> {
    let mut p = core_math::exp(-rate);
    let mut sum = p;
    let mut counts = alloc::vec![sum];
    let mut k = 0.0;
    loop {
        k += 1.0;
        p = p * rate / k;
        let next = sum + p;
        // Stop once a probability is too small to change the sum, but not before `k` has reached the mean, `rate`,
        // because the probabilities are still growing until then.
        if next == sum && k >= rate {
            return counts;
        }
        sum = next;
        counts.push(sum);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn poisson_cdf_reaches_one() {
        for rate in [0.0, 1e-12, 0.3, 20.0, RATE_MAX] {
            let counts = counts(rate);
            assert!(counts.is_sorted() && (counts.last().expect("a count") - 1.0).abs() < 1e-12, "{rate}");
        }
    }

    #[test]
    fn zero_total_rate_produces_no_loss() {
        let table = Table::new(Vec::new(), Vec::new()).expect("rates");
        let generator = Generator::new(1, 2);
        assert!((0..100).all(|year| table.year(&generator, year, drop) == [0.0; 2]));
    }

    #[test]
    fn event_with_zero_rate_is_never_sampled() {
        let table = Table::new([[5.0; 2], [1.0; 2], [7.0; 2]].into(), [0.0, 3.0, 3.0].into()).expect("rates");
        let generator = Generator::new(1, 2);
        let years: Vec<f64> = (0..2000).map(|year| table.year(&generator, year, drop)[0]).collect();
        let mean = years.iter().sum::<f64>() / 2000.0;
        assert!((mean - 3.0).abs() < 0.2, "{mean}");
        assert!(years.iter().all(|y| *y <= 20.0));
    }
}
