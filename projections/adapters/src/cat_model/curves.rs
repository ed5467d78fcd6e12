//! Exceedance curves, which give the loss for each return period. The occurrence exceedance probability (OEP) and the
//! exceedance frequency come from the event loss table. The aggregate exceedance probability (AEP) and the tail value
//! at risk (TVaR) come from simulated years.

use super::ensemble::Ensemble;
use crate::exact_sum::{Sum, total};
use crate::shard_size::largest_fit;
use alloc::vec::Vec;
use core::cmp::Ordering;
use forge_spec::results::report::Z_95;

/// Number of batches into which the simulated years are split. The standard error of the tail value at risk (TVaR) is
/// estimated from how much it varies between the batches.
pub const BATCHES: usize = 10;
/// Number of events between stored prefix sums.
const PREFIX_STRIDE: usize = 4096;

/// A loss and the bounds of its 95% confidence interval. The upper bound is infinite if the sample is too small.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Interval {
    pub loss: f64,
    pub low: f64,
    pub high: f64,
}

/// The annual rate of exceedance as a function of loss.
#[derive(Debug)]
pub struct Exceedance {
    /// Each event's loss and rate, sorted by descending loss.
    events: Vec<(f64, f64)>,
    /// Exact rate sums over the first 0, [`PREFIX_STRIDE`], 2·[`PREFIX_STRIDE`], … events.
    prefix_sums: Vec<Sum>,
}

impl Exceedance {
    /// Builds the curve from `(loss, rate)` pairs, ignoring events with no loss.
    pub fn new(pairs: impl Iterator<Item = (f64, f64)>) -> Exceedance {
        let mut events = Vec::with_capacity(pairs.size_hint().0);
        events.extend(pairs.filter(|(loss, _)| *loss > 0.0));
        events.sort_unstable_by(|a, b| descending(a.0, b.0).then(descending(a.1, b.1)));
        // Save the running total of the rates at every multiple of `PREFIX_STRIDE`, including one at the very end, so
        // that any other total takes only a few additions.
        let mut prefix_sums = Vec::new();
        let mut sum = Sum::default();
        for (i, (_, rate)) in events.iter().enumerate() {
            if i % PREFIX_STRIDE == 0 {
                prefix_sums.push(sum.clone());
            }
            sum.add(*rate);
        }
        if events.len().is_multiple_of(PREFIX_STRIDE) {
            prefix_sums.push(sum);
        }
        Exceedance { events, prefix_sums }
    }

    /// Returns the smallest loss, possibly 0, whose exceedance rate satisfies `is_rare_enough`.
    fn smallest(&self, is_rare_enough: impl Fn(f64) -> bool) -> f64 {
        let count =
            largest_fit(self.events.len() as u64 + 1, |count| is_rare_enough(self.rate_of_first(count as usize)));
        // The `count` largest events are together still rare enough, and one more would not be. The answer is therefore
        // the loss of the next largest event, which only those events can exceed.
        self.events.get(count as usize).map_or(0.0, |(loss, _)| *loss)
    }

    /// Returns the correctly rounded total rate of the `count` largest events.
    fn rate_of_first(&self, count: usize) -> f64 {
        let prefix = count / PREFIX_STRIDE;
        let mut sum = self.prefix_sums[prefix].clone();
        for (_, rate) in self.events[prefix * PREFIX_STRIDE..count].iter() {
            sum.add(*rate);
        }
        sum.rounded()
    }

    /// Returns the smallest loss x with `Σ rate(loss > x) ≤ 1/period`.
    pub fn frequency(&self, period: f64) -> f64 {
        self.smallest(|rate| rate <= 1.0 / period)
    }

    /// Returns the OEP loss: the smallest x with `1 - exp(-Σ rate(loss > x)) ≤ 1/period`.
    pub fn occurrence(&self, period: f64) -> f64 {
        self.smallest(|rate| 1.0 - core_math::exp(-rate) <= 1.0 / period)
    }

    /// Returns `loss`, which is exceeded at the annual `rate`, together with its 95% confidence interval. The bounds
    /// are found by computing a confidence interval for `rate`, and looking up the loss at each end of it.
    pub fn interval(&self, loss: f64, rate: f64, ensemble: &Ensemble<'_>) -> Interval {
        let margin = Z_95 * ensemble.standard_error(|event| exceeds(event, loss));
        // If even the largest event is more frequent than `rate`, the events say nothing about rarer losses.
        let is_beyond_events = self.rate_of_largest().is_some_and(|largest| largest > rate);
        if (margin == 0.0 && !is_beyond_events) || rate.is_infinite() {
            return Interval { loss, low: loss, high: loss };
        }
        // A count of rare events is discrete and skewed. The two corrections cancel at the lower end of its interval,
        // and add up to one event at the upper end.
        let event_rate = self.event_rate(loss);
        let low = self.smallest(|exceeded| exceeded <= rate + margin + event_rate);
        let has_upper_bound = margin < rate && !is_beyond_events;
        let high = if has_upper_bound { self.smallest(|exceeded| exceeded <= rate - margin) } else { f64::INFINITY };
        Interval { loss, low, high }
    }

    /// Returns the rate of the largest event that does not exceed `loss`, or 0 if there is none.
    pub fn event_rate(&self, loss: f64) -> f64 {
        let position = self.events.partition_point(|(event, _)| *event > loss);
        self.events.get(position).map_or(0.0, |(_, rate)| *rate)
    }

    /// Returns the rate of the event with the largest loss, if any.
    pub fn rate_of_largest(&self) -> Option<f64> {
        self.events.first().map(|(_, rate)| *rate)
    }
}

/// Returns 1 if `loss` exceeds `threshold`, and 0 if it falls short. A tie counts as a half, because an estimated
/// threshold is itself one of the losses, and the true one may lie on either side of it.
fn exceeds(loss: f64, threshold: f64) -> f64 {
    match loss.total_cmp(&threshold) {
        Ordering::Less => 0.0,
        Ordering::Equal => 0.5,
        Ordering::Greater => 1.0,
    }
}

fn descending(a: f64, b: f64) -> Ordering {
    b.total_cmp(&a)
}

/// The year loss table: the aggregate loss of each simulated year.
#[derive(Debug)]
pub struct Annual {
    sorted: Vec<f64>,
    /// The total loss of the worst 0, 1, 2, … years.
    totals: Vec<f64>,
    /// [`BATCHES`] equal-sized batches of years, each sorted in descending order. Leftover years are excluded.
    batches: Vec<Vec<f64>>,
}

impl Annual {
    /// Takes the annual losses in simulation order. They are also split into equal batches, from whose spread standard
    /// errors are estimated.
    pub fn new(years: Vec<f64>) -> Annual {
        let years_per_batch = years.len() / BATCHES;
        let largest_first = |mut years: Vec<f64>| {
            years.sort_unstable_by(|a, b| descending(*a, *b));
            years
        };
        let batches = (0..BATCHES)
            .map(|i| largest_first(years[i * years_per_batch..(i + 1) * years_per_batch].to_vec()))
            .collect();
        let sorted = largest_first(years);
        let mut totals = alloc::vec![0.0; sorted.len() + 1];
        for (rank, loss) in sorted.iter().enumerate() {
            totals[rank + 1] = totals[rank] + loss;
        }
        Annual { sorted, totals, batches }
    }

    /// Returns the aggregate annual (AEP) loss for a return period.
    ///
    /// The confidence interval is based on order statistics, whose ranks allow for the sampling error of both the
    /// simulated years and the events. As in [`Exceedance::interval`], the lower bound allows for one more
    /// event, which has the rate `event_rate`.
    pub fn loss(&self, period: f64, event_rate: f64, ensemble: &Ensemble<'_>) -> Interval {
        let loss = quantile(&self.sorted, period);
        let count = self.sorted.len();
        // One more event pushes those years over `loss` that fall short of it by less than the event's loss.
        let years_over = self.years_over(loss);
        let track_margin = Z_95 * ensemble.standard_error(|event| self.years_over(loss - event) - years_over);
        // The two errors are independent, so they add in quadrature.
        let widening = |bound: usize| {
            let year_margin = (bound as f64 - count as f64 / period).abs();
            libm::round(libm::sqrt(year_margin * year_margin + track_margin * track_margin) - year_margin) as usize
        };
        let (least, most) = binomial_range(count, 1.0 / period);
        let least = least.saturating_sub(widening(least));
        let years_of_event = if track_margin > 0.0 { (event_rate * count as f64) as usize } else { 0 };
        let most = most + widening(most) + years_of_event;
        // With 95% confidence, between `least` and `most` years exceed the true quantile. The years are sorted with the
        // largest loss first, so the smaller count gives the upper bound.
        let high = least.checked_sub(1).map_or(f64::INFINITY, |rank| self.sorted[rank]);
        let low = self.sorted.get(most).copied().unwrap_or(0.0);
        Interval { loss, low, high }
    }

    /// Returns the number of years whose loss [`exceeds`] a threshold.
    fn years_over(&self, threshold: f64) -> f64 {
        let above = self.sorted.partition_point(|loss| *loss > threshold);
        let tied = self.sorted[above..].partition_point(|loss| *loss == threshold);
        above as f64 + 0.5 * tied as f64
    }

    /// Returns the mean amount by which a year's loss exceeds a threshold, which is the stop-loss premium.
    fn stop_loss(&self, threshold: f64) -> f64 {
        let above = self.sorted.partition_point(|loss| *loss > threshold);
        (self.totals[above] - above as f64 * threshold) / self.sorted.len() as f64
    }

    /// Returns the tail value at risk (TVaR), which is the mean loss of the worst `1/period` of years, and its standard
    /// error. The error combines that of the events with that of the simulated years, which is estimated from
    /// the spread between batches of years.
    ///
    /// The standard error is NaN if a batch has fewer than `period` years.
    pub fn tail(&self, period: f64, ensemble: &Ensemble<'_>) -> (f64, f64) {
        let value = tail_mean(&self.sorted, period);
        let years_per_batch = self.batches.first().map_or(0, Vec::len);
        if (years_per_batch as f64) < period {
            return (value, f64::NAN);
        }
        let means: Vec<f64> = self.batches.iter().map(|batch| tail_mean(batch, period)).collect();
        let n = BATCHES as f64;
        let mean = total(means.iter().copied()) / n;
        let squares = total(means.iter().map(|m| (m - mean) * (m - mean)));
        // The TVaR is the AEP loss plus `period` times the stop-loss premium above it.
        let threshold = quantile(&self.sorted, period);
        let premium = self.stop_loss(threshold);
        let track_error = period * ensemble.standard_error(|event| self.stop_loss(threshold - event) - premium);
        (value, libm::sqrt(squares / (n - 1.0) / n + track_error * track_error))
    }
}

/// Returns how many of `count` years may exceed the loss with this return period.
fn exceedance_count(count: usize, period: f64) -> usize {
    libm::floor(count as f64 / period) as usize
}

/// Returns the loss with this return period, given annual losses in descending order.
fn quantile(sorted: &[f64], period: f64) -> f64 {
    sorted.get(exceedance_count(sorted.len(), period)).copied().unwrap_or(0.0)
}

/// Averages the quantile function over the worst `1/period` of years.
fn tail_mean(sorted: &[f64], period: f64) -> f64 {
    let whole_years = exceedance_count(sorted.len(), period);
    let tail_years = sorted.len() as f64 / period;
    let whole_loss = total(sorted[..whole_years].iter().copied());
    let partial_loss = (tail_years - whole_years as f64) * sorted.get(whole_years).copied().unwrap_or(0.0);
    (whole_loss + partial_loss) / tail_years
}

/// Returns the 2.5% and 97.5% quantiles of the binomial distribution.
///
/// Terms are computed relative to the mode using only basic arithmetic, so the result is the same on every CPU.
pub fn binomial_range(n: usize, p: f64) -> (usize, usize) {
    if p >= 1.0 {
        return (n, n);
    }
    let mode = (libm::floor((n as f64 + 1.0) * p) as usize).min(n);
    let odds = p / (1.0 - p);
    // Work outward from the mode until the terms are negligible.
    let mut terms_from_mode_down = alloc::vec![1.0];
    let mut terms_above_mode = Vec::new();
    let mut term = 1.0;
    let mut k = mode;
    while k > 0 && term > 1e-30 {
        term *= k as f64 / ((n - k + 1) as f64 * odds);
        k -= 1;
        terms_from_mode_down.push(term);
    }
    term = 1.0;
    k = mode;
    while k < n && term > 1e-30 {
        term *= (n - k) as f64 * odds / (k as f64 + 1.0);
        k += 1;
        terms_above_mode.push(term);
    }
    let lowest_k = mode + 1 - terms_from_mode_down.len();
    let terms: Vec<f64> = terms_from_mode_down.into_iter().rev().chain(terms_above_mode).collect();
    let term_sum: f64 = terms.iter().sum();
    let quantile_at = |fraction: f64| {
        let mut sum = 0.0;
        let position = terms.iter().position(|term| {
            sum += term;
            sum >= fraction * term_sum
        });
        lowest_k + position.unwrap_or(terms.len() - 1)
    };
    (quantile_at(0.025), quantile_at(0.975))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cat_model::spec::Spec;
    use forge_event::Digest;
    use forge_spec::faults::Faults;

    #[test]
    fn return_periods_are_exact_with_ties_and_equal_rates() {
        // Two tracks with ten members each, both with a 50-year return period.
        let events = (1..=20).map(|i| (f64::from(i), 1.0 / 50.0 / 10.0));
        let curve = Exceedance::new(events);
        assert_eq!(curve.frequency(50.0), 10.0);
        assert_eq!(curve.frequency(25.0), 0.0);
        assert_eq!(curve.frequency(1e9), 20.0);
        let shared = Exceedance::new([(5.0, 0.1), (5.0, 0.1), (3.0, 0.1), (0.0, 9.0)].into_iter());
        assert_eq!([4.0, 10.0 / 2.0, 11.0].map(|t| shared.frequency(t)), [3.0, 3.0, 5.0]);
        assert_eq!(shared.occurrence(1.0), 0.0);
        assert_eq!(Exceedance::new(core::iter::empty()).frequency(10.0), 0.0);
    }

    #[test]
    fn prefix_sums_match_direct_sums() {
        let events: Vec<(f64, f64)> = (0..3 * PREFIX_STRIDE).map(|i| (i as f64 + 1.0, 1e-4)).collect();
        let curve = Exceedance::new(events.iter().copied());
        for count in [0, 1, PREFIX_STRIDE - 1, PREFIX_STRIDE, PREFIX_STRIDE + 1, 3 * PREFIX_STRIDE] {
            assert_eq!(curve.rate_of_first(count), total(events[..count].iter().map(|e| e.1)));
        }
    }

    #[test]
    fn binomial_range_matches_scipy() {
        // scipy.stats.binom.ppf([0.025, 0.975], n, p)
        let cases = [(100, 0.1, (5, 16)), (10_000, 0.01, (81, 120)), (1000, 0.002, (0, 5)), (10, 0.5, (2, 8))];
        for (n, p, range) in cases {
            assert_eq!(binomial_range(n, p), range, "{n} {p}");
        }
        assert_eq!(binomial_range(7, 1.0), (7, 7));
    }

    #[test]
    fn tvar_is_the_mean_of_the_worst_years() {
        let spec = serde_json::json!({"tracks": Digest::default(), "exposure": Digest::default()});
        let spec = Spec::read(&spec, &mut Faults::default()).expect("a valid spec");
        let unperturbed = &Ensemble { spec: &spec, losses: &[] };
        let years = Annual::new((1..=100).map(f64::from).collect());
        let tail = |period| years.tail(period, unperturbed);
        assert_eq!(years.loss(10.0, 0.0, unperturbed), Interval { loss: 90.0, low: 84.0, high: 96.0 });
        assert_eq!(tail(10.0).0, 95.5);
        assert_eq!(tail(8.0).0, ((89..=100).sum::<i32>() as f64 + 0.5 * 88.0) / 12.5);
        assert!(tail(11.0).1.is_nan() && tail(10.0).1 > 0.0);
        let few = Annual::new(alloc::vec![3.0]);
        assert_eq!(few.loss(100.0, 0.0, unperturbed), Interval { loss: 3.0, low: 3.0, high: f64::INFINITY });
        assert_eq!(few.tail(100.0, unperturbed).0, 3.0);
    }
}
