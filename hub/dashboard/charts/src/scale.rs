//! Axes and their ticks.

use forge_spec::results::format::{round_step, rounded_to};

/// The most ticks whose labels fit side by side on a phone.
const TICKS_MAX: usize = 7;

/// Maps a range of values to the length of an axis.
#[derive(Clone, Copy, Debug)]
pub struct Scale {
    pub first: f64,
    pub last: f64,
    pub is_log: bool,
}

impl Scale {
    /// Returns the smallest scale that contains all finite `values`.
    pub fn spanning(values: impl Iterator<Item = f64>, is_log: bool) -> Scale {
        let finite = values.filter(|value| value.is_finite());
        // `min` and `max` ignore NaN, so it remains only if there are no values.
        let (first, last) = finite.fold((f64::NAN, f64::NAN), |(min, max), value| (min.min(value), max.max(value)));
        Scale { first, last, is_log }
    }

    /// Returns the position of `value` along the axis, as a fraction from 0 to 1. Values outside the axis are clamped.
    pub fn share(&self, value: f64) -> f64 {
        let scaled = |value: f64| if self.is_log { value.max(f64::MIN_POSITIVE).ln() } else { value };
        let first = scaled(self.first);
        let last = scaled(self.last);
        if last > first { ((scaled(value) - first) / (last - first)).clamp(0.0, 1.0) } else { 0.5 }
    }

    /// Returns the values at which the axis gets ticks: a few round values within its range, or its two ends if fewer
    /// than two round values fit.
    pub(crate) fn ticks(&self) -> Vec<f64> {
        let is_inside = |tick: &f64| (self.first..=self.last).contains(tick);
        let ticks: Vec<f64> = if self.is_log {
            let start = 10f64.powf(self.first.log10().floor());
            let multiples = |factors: &[f64], stride| -> Vec<f64> {
                let powers = (0..16).step_by(stride).map(|exponent| start * 10f64.powi(exponent));
                powers.flat_map(|power| factors.iter().map(move |factor| factor * power)).filter(is_inside).collect()
            };
            // Take the densest set that does not have too many ticks: 1, 2 and 5 times each power of 10, every power of
            // 10, or every third one.
            let choices = [multiples(&[1.0, 2.0, 5.0], 1), multiples(&[1.0], 1), multiples(&[1.0], 3)];
            choices.into_iter().find(|ticks| ticks.len() <= TICKS_MAX).unwrap_or_default()
        } else {
            let step = round_step((self.last - self.first) / (TICKS_MAX - 1) as f64);
            let start = (self.first / step).ceil();
            (0..TICKS_MAX).map(|index| (start + index as f64) * step).filter(is_inside).collect()
        };
        let mut ticks = if ticks.len() < 2 { vec![self.first, self.last] } else { ticks };
        ticks.dedup();
        ticks.retain(|tick| tick.is_finite());
        ticks
    }
}

/// Formats a tick, abbreviating large round numbers: `1.5M`.
pub(crate) fn tick_label(value: f64) -> String {
    // Each unit has the least value that uses it, its scale and its suffix. Four digits are written in full.
    let units = [(1e12, 1e12, "T"), (1e9, 1e9, "B"), (1e6, 1e6, "M"), (1e4, 1e3, "k")];
    match units.into_iter().find(|(least, ..)| value.abs() >= *least) {
        Some((_, scale, suffix)) if value.abs() < 1e15 => rounded_to(value / scale, 7) + suffix,
        // A number of four digits may be a year, so it has no thousands separator.
        _ => rounded_to(value, 10).replace(',', ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(first: f64, last: f64, is_log: bool) -> Vec<String> {
        Scale { first, last, is_log }.ticks().into_iter().map(tick_label).collect()
    }

    #[test]
    fn ticks_are_round_and_within_the_range() {
        assert_eq!(labels(0.0, 80.0, false), ["0", "20", "40", "60", "80"]);
        assert_eq!(labels(0.0, 2.6e9, false), ["0", "500M", "1B", "1.5B", "2B", "2.5B"]);
        assert_eq!(labels(10.0, 250.0, true), ["10", "20", "50", "100", "200"]);
        assert_eq!(labels(800.0, 2e6, true), ["1000", "10k", "100k", "1M"]);
    }

    #[test]
    fn degenerate_ranges_have_few_ticks() {
        assert_eq!(labels(3.0, 3.0, false), ["3"]);
        assert!(labels(f64::NAN, f64::NAN, false).is_empty());
        assert_eq!(labels(-f64::MAX, f64::MAX, false).len(), 2);
    }
}
