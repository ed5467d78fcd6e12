//! Decodes CF time coordinates, such as `hours since 1900-01-01` in the `noleap` calendar.
//!
//! A *time* is a number of seconds since the start of year 0. Source: CF Conventions 1.11, section 4.4.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

const DAY: i64 = 86_400;
/// Maximum magnitude of a time: about 300,000 years.
pub const TIME_MAX: i64 = 10_000_000_000_000;
const DAYS_BEFORE_MONTH: [i64; 12] = [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334];
/// The units, in lowercase, of time axes that write the date as digits, as the Climate Data Operators (CDO) do. The
/// index in this array is the number of date parts (day, then month) that the unit omits.
const ABSOLUTE_UNITS: [&str; 3] = ["day as %y%m%d.%f", "month as %y%m.%f", "year as %y.%f"];

/// A calendar of the CF conventions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Calendar {
    /// Julian until October 1582, then Gregorian.
    Standard,
    ProlepticGregorian,
    Julian,
    NoLeap,
    AllLeap,
    Days360,
}

/// The times of consecutive samples.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Times {
    pub calendar: Calendar,
    pub seconds: Vec<i64>,
}

impl Calendar {
    fn parse(name: &str) -> Option<Calendar> {
        Some(match &*name.to_ascii_lowercase() {
            "" | "standard" | "gregorian" => Calendar::Standard,
            "proleptic_gregorian" => Calendar::ProlepticGregorian,
            "julian" => Calendar::Julian,
            "noleap" | "no_leap" | "365_day" | "365" => Calendar::NoLeap,
            "all_leap" | "366_day" => Calendar::AllLeap,
            "360_day" | "360" => Calendar::Days360,
            _ => return None,
        })
    }

    /// Returns the calendar's name in the CF conventions.
    pub fn name(self) -> &'static str {
        match self {
            Calendar::Standard => "standard",
            Calendar::ProlepticGregorian => "proleptic_gregorian",
            Calendar::Julian => "julian",
            Calendar::NoLeap => "noleap",
            Calendar::AllLeap => "all_leap",
            Calendar::Days360 => "360_day",
        }
    }

    /// Whether equal times in the two calendars are the same instant.
    pub fn is_comparable(self, other: Calendar) -> bool {
        let is_real =
            |calendar| matches!(calendar, Calendar::Standard | Calendar::ProlepticGregorian | Calendar::Julian);
        self == other || (is_real(self) && is_real(other))
    }

    /// Returns the time at which a day starts. `month` is from 1 to 12.
    pub fn start_of(self, year: i64, month: i64, day: i64) -> i64 {
        // Leap days before this month, counting every `period`th year from year 0.
        let leaps = |period: i64| (year - i64::from(month <= 2)).div_euclid(period) + 1;
        let days_without_leaps = 365 * year + DAYS_BEFORE_MONTH[month as usize - 1] + day - 1;
        // The Julian year 0 starts two days before the Gregorian one.
        let julian = days_without_leaps + leaps(4) - 2;
        let gregorian = days_without_leaps + leaps(4) - leaps(100) + leaps(400);
        DAY * match self {
            Calendar::Standard if (year, month, day) < (1582, 10, 15) => julian,
            Calendar::Standard | Calendar::ProlepticGregorian => gregorian,
            Calendar::Julian => julian,
            Calendar::NoLeap => days_without_leaps,
            Calendar::AllLeap => days_without_leaps + leaps(1),
            Calendar::Days360 => 360 * year + 30 * (month - 1) + day - 1,
        }
    }

    /// Returns the year, month and day of a time.
    pub fn date(self, time: i64) -> (i64, i64, i64) {
        // Estimate the year from the mean length of a year, and then correct it.
        let mut year = time / (self.start_of(2400, 1, 1) / 2400);
        while self.start_of(year, 1, 1) > time {
            year -= 1;
        }
        while self.start_of(year + 1, 1, 1) <= time {
            year += 1;
        }
        let month = (1..=12).rfind(|month| self.start_of(year, *month, 1) <= time).unwrap_or(1);
        (year, month, (time - self.start_of(year, month, 1)) / DAY + 1)
    }

    /// Converts a date that is written as a number, such as 20000131.75 for 18:00 on 31 January 2000, to seconds since
    /// year 0. `omitted` is 1 if the digits lack the day, and 2 if they lack the month too. Returns `None` if the date
    /// is invalid.
    fn absolute(self, value: f64, omitted: u32) -> Option<i64> {
        if !(0.0..1e10).contains(&value) {
            return None;
        }
        let whole = libm::floor(value);
        // An omitted month or day is the first.
        let digits = (0..omitted).fold(whole as i64, |digits, _| digits * 100 + 1);
        let year = digits / 10_000;
        let month = digits / 100 % 100;
        let day = digits % 100;
        if !(1..=12).contains(&month) || !(1..=31).contains(&day) {
            return None;
        }
        // The fraction is a part of a day, month or year. Using the shortest month and year keeps it within that
        // period.
        let period = [DAY, 28 * DAY, 360 * DAY][omitted as usize] as f64;
        let time = self.start_of(year, month, day) + libm::round((value - whole) * period) as i64;
        if time <= TIME_MAX { Some(time) } else { None }
    }

    /// Formats the date of a time as in ISO 8601.
    pub fn format(self, time: i64) -> String {
        let (year, month, day) = self.date(time);
        format!("{year:04}-{month:02}-{day:02}")
    }
}

impl Times {
    /// Decodes a time coordinate, to the nearest second. Months and years are calendar months and years.
    ///
    /// Returns `None` if the units or the calendar are unknown, or a value is missing or out of range.
    pub fn decode(units: &str, calendar: &str, values: &[f64]) -> Option<Times> {
        let calendar = Calendar::parse(calendar)?;
        let units = units.to_ascii_lowercase();
        // These units write the date as digits. Their position in the list is the number of date parts that they omit.
        if let Some(omitted) = ABSOLUTE_UNITS.iter().position(|known| *known == units) {
            let seconds = values.iter().map(|value| calendar.absolute(*value, omitted as u32));
            return Some(Times { calendar, seconds: seconds.collect::<Option<_>>()? });
        }
        let (unit, reference) = units.split_once(" since ")?;
        let ([year, month, day], clock) = parse_reference(reference.trim())?;
        let (unit_months, unit_seconds) = match unit.trim().trim_end_matches('s') {
            "year" | "yr" | "common_year" => (12.0, 0.0),
            "month" => (1.0, 0.0),
            "day" | "d" => (0.0, 86_400.0),
            "hour" | "hr" | "h" => (0.0, 3600.0),
            "minute" | "min" => (0.0, 60.0),
            "second" | "sec" | "" => (0.0, 1.0),
            "millisecond" => (0.0, 1e-3),
            "microsecond" => (0.0, 1e-6),
            "nanosecond" => (0.0, 1e-9),
            _ => return None,
        };
        let time = |value: &f64| {
            let months = value * unit_months;
            if months.is_nan() || months.abs() >= 1e7 {
                return None;
            }
            // Add 0.01 months before rounding down. A time that is stored as a fraction of a year, such as 0.0833, can
            // fall just short of the start of its month.
            let whole_months = libm::floor(months + 0.01);
            let month_index = year * 12 + month - 1 + whole_months as i64;
            let start = calendar.start_of(month_index.div_euclid(12), month_index.rem_euclid(12) + 1, day);
            let remaining_seconds = (months - whole_months).max(0.0) * 30.0 * DAY as f64 + value * unit_seconds;
            let time = libm::round(start as f64 + clock + remaining_seconds);
            if time.abs() <= TIME_MAX as f64 { Some(time as i64) } else { None }
        };
        Some(Times { calendar, seconds: values.iter().map(time).collect::<Option<_>>()? })
    }
}

/// Parses a lowercase timestamp such as `1-1-1 00:00:0.0` or `2000-01-01t06:00+09:00`. Returns its year, month and day,
/// and the seconds since midnight UTC of that date.
fn parse_reference(text: &str) -> Option<([i64; 3], f64)> {
    let text = text.trim_end_matches("utc").trim_end_matches("gmt").trim_end_matches('z');
    let (date, clock) = text.split_once([' ', 't']).unwrap_or((text, ""));
    let (sign, date) = date.strip_prefix('-').map_or((1, date), |date| (-1, date));
    let mut parts = date.split('-').map(|part| part.parse::<u16>().ok().map(i64::from));
    let year = parts.next()??;
    let month = parts.next().unwrap_or(Some(1))?;
    let day = parts.next().unwrap_or(Some(1))?;
    if !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }

    let seconds = |clock: &str| -> Option<f64> {
        let parts = clock.trim().split(':').filter(|part| !part.is_empty()).zip([3600.0, 60.0, 1.0]);
        parts.map(|(part, unit)| Some(part.parse::<f64>().ok()? * unit)).sum()
    };
    let clock = clock.trim();
    let (clock, zone) = clock.split_at(clock.find(['+', '-', ' ']).unwrap_or(clock.len()));
    let offset = seconds(zone.trim().trim_start_matches(['+', '-'])).filter(|offset| *offset < DAY as f64)?;
    let clock = seconds(clock)? + if zone.contains('-') { offset } else { -offset };
    Some(([sign * year, month, day], clock))
}
