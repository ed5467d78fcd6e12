//! The two clocks that the log records: the date and the elapsed time. The replicated state depends on no others.

use core::fmt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A date, in milliseconds since the Unix epoch. Displayed as RFC 3339 in UTC.
///
/// Dates follow the wall clock, so they can jump in either direction. Timers use [`Elapsed`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Default, Debug)]
pub struct Timestamp(pub u64);

/// A duration in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema, Default, Debug)]
pub struct DurationMs(pub u64);

impl Timestamp {
    /// Adds `span`, saturating on overflow.
    pub fn after(self, span: DurationMs) -> Timestamp {
        Timestamp(self.0.saturating_add(span.0))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is in the future.
    pub fn since(self, earlier: Timestamp) -> DurationMs {
        DurationMs(self.0.saturating_sub(earlier.0))
    }
}

/// A reading of the cluster's monotonic clock, in milliseconds. The clock starts at the date of the first batch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default, Debug)]
pub struct Elapsed(pub u64);

impl Elapsed {
    /// Adds `span`, saturating on overflow.
    pub fn after(self, span: DurationMs) -> Elapsed {
        Elapsed(self.0.saturating_add(span.0))
    }

    /// Returns the time since `earlier`, or zero if `earlier` is in the future.
    pub fn since(self, earlier: Elapsed) -> DurationMs {
        DurationMs(self.0.saturating_sub(earlier.0))
    }
}

/// The wall-clock date and the reading of the cluster's monotonic clock at the same moment.
///
/// # Examples
/// ```
/// use forge_event::{Clocks, DurationMs, Timestamp};
///
/// let before = Clocks::steady(Timestamp(9_000));
/// let timer = before.elapsed.after(DurationMs(500));
/// let set_back = Clocks { at: Timestamp(1_000), ..before };
/// assert_eq!(set_back.date_of(timer), Timestamp(1_500));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default, Debug)]
pub struct Clocks {
    pub at: Timestamp,
    pub elapsed: Elapsed,
}

impl Clocks {
    /// Returns the clocks of a cluster whose date has never jumped.
    pub const fn steady(at: Timestamp) -> Clocks {
        Clocks { at, elapsed: Elapsed(at.0) }
    }

    /// Advances both clocks.
    pub fn after(self, span: DurationMs) -> Clocks {
        Clocks { at: self.at.after(span), elapsed: self.elapsed.after(span) }
    }

    /// Returns the sum of all jumps of the date so far, in milliseconds.
    pub fn offset_ms(self) -> i64 {
        self.at.0.wrapping_sub(self.elapsed.0).cast_signed()
    }

    /// Converts a reading of the monotonic clock to a date, assuming that the wall clock does not jump again.
    pub fn date_of(self, elapsed: Elapsed) -> Timestamp {
        Timestamp(elapsed.0.saturating_add_signed(self.offset_ms()))
    }

    /// The inverse of [`Clocks::date_of`].
    pub fn elapsed_at(self, at: Timestamp) -> Elapsed {
        Elapsed(at.0.saturating_sub_signed(self.offset_ms()))
    }

    /// Returns the time since `earlier` on whichever clock has advanced more. Only the date reflects a long downtime.
    pub fn longest_since(self, earlier: Clocks) -> DurationMs {
        self.elapsed.since(earlier.elapsed).max(self.at.since(earlier.at))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let days = self.0 / 86_400_000;
        let ms_of_day = self.0 % 86_400_000;
        let (year, month, day) = civil(days);
        let seconds = ms_of_day / 1000;
        let ms = ms_of_day % 1000;
        write!(
            f,
            "{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}.{ms:03}Z",
            seconds / 3600,
            seconds / 60 % 60,
            seconds % 60
        )
    }
}

/// Converts days since the Unix epoch to `(year, month, day)`. Date crates stop at the year 9999, but an untrusted log
/// can contain any timestamp.
///
/// Source: H. Hinnant, "chrono-Compatible Low-Level Date Algorithms", `civil_from_days`.
fn civil(days: u64) -> (u64, u64, u64) {
    // Years start on 1 March here, so that a leap day comes last. An era is 400 years, or 146,097 days.
    let days_since_year_0 = days + 719_468;
    let era = days_since_year_0 / 146_097;
    let day_of_era = days_since_year_0 % 146_097;
    // Take out the leap days (every 4 years, except every 100, but again every 400), so that each year has 365.
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    // From March on, the lengths of the months repeat every 5 months, which have 153 days.
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    // January and February belong to the next calendar year.
    (year_of_era + era * 400 + u64::from(month <= 2), month, day)
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn timestamps_display_as_rfc_3339() {
        assert_eq!(Timestamp(0).to_string(), "1970-01-01T00:00:00.000Z");
        assert_eq!(Timestamp(951_782_400_000).to_string(), "2000-02-29T00:00:00.000Z");
        assert_eq!(Timestamp(1_795_428_843_221).to_string(), "2026-11-23T10:14:03.221Z");
    }
}
