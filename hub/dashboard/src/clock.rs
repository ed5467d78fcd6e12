//! Times in the zone of whoever reads a page. Durations and amounts are in `forge_api::readable`.

use forge_api::text;
use forge_event::Timestamp;
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{ToSpan, Zoned};
use maud::{Markup, html};

/// The present, and the time zone of the person who reads the page.
pub struct Clock {
    pub now: Timestamp,
    zone: TimeZone,
}

impl Clock {
    /// `zone` is a name such as `Europe/Berlin`. Without it, times are in UTC.
    pub fn new(now: Timestamp, zone: Option<&str>) -> Clock {
        Clock { now, zone: zone.and_then(|name| TimeZone::get(name).ok()).unwrap_or(TimeZone::UTC) }
    }

    fn local(&self, time: Timestamp) -> Option<Zoned> {
        let milliseconds = i64::try_from(time.0).ok()?;
        Some(jiff::Timestamp::from_millisecond(milliseconds).ok()?.to_zoned(self.zone.clone()))
    }

    /// The beginning of the reader's day, or of so many days before.
    pub fn midnight(&self, days_ago: i64) -> Timestamp {
        let day = self.local(self.now).and_then(|now| now.checked_sub(days_ago.days()).ok()?.start_of_day().ok());
        Timestamp(day.map_or(0, |day| day.timestamp().as_millisecond().max(0) as u64))
    }

    /// Milliseconds from a time of the API until now.
    pub fn since(&self, time: &str) -> u64 {
        text::time(time).map_or(0, |time| self.now.since(time).0)
    }

    /// A time of the API, with its day if that is not today.
    pub fn at(&self, time: &str) -> Markup {
        self.shown(time, "%H:%M")
    }

    /// As [`Clock::at`], with seconds.
    pub fn exactly_at(&self, time: &str) -> Markup {
        self.shown(time, "%H:%M:%S")
    }

    /// A moment as the API reads it. People may leave out the day and the zone: `14:30`, `2026-12-20 14:30`.
    pub fn moment(&self, given: &str) -> String {
        let given = given.trim();
        let digits = given.replace(',', "");
        if digits.bytes().all(|b| b.is_ascii_digit()) {
            return digits;
        }
        if text::time(given).is_ok() {
            return given.into();
        }
        let today = self.local(self.now).map(|now| now.date());
        let time = || Some(today?.to_datetime(given.parse::<Time>().ok()?));
        let local = given.parse::<DateTime>().ok().or_else(time);
        let then = local.and_then(|local| local.to_zoned(self.zone.clone()).ok());
        let then = then.and_then(|then| u64::try_from(then.timestamp().as_millisecond()).ok());
        then.map_or_else(|| given.into(), |then| Timestamp(then).to_string())
    }

    /// A time with its day and its seconds.
    pub fn fully_at(&self, time: Timestamp) -> String {
        self.local(time).map_or_else(|| time.to_string(), |time| time.strftime("%H:%M:%S on %-d %B %Y").to_string())
    }

    fn shown(&self, time: &str, clock: &str) -> Markup {
        let parsed = text::time(time).ok().and_then(|time| self.local(time));
        let (Some(then), Some(now)) = (parsed, self.local(self.now)) else {
            return html! {
                (time)
            };
        };
        let day = match () {
            () if then.date() == now.date() => "",
            () if then.year() == now.year() => "%-d %b ",
            () => "%-d %b %Y ",
        };
        html! {
            time datetime=(time) title=(then.strftime("%A %-d %B %Y, %H:%M:%S %Z")) {
                (then.strftime(&format!("{day}{clock}")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_needs_no_day_and_no_zone() {
        let now = text::time("2026-12-20T12:00:00Z").expect("a time");
        let berlin = Clock::new(now, Some("Europe/Berlin"));
        let cases = [
            ("14:30", "2026-12-20T13:30:00.000Z"),
            ("2026-12-19 14:30:05", "2026-12-19T13:30:05.000Z"),
            ("2026-12-19T14:30:05Z", "2026-12-19T14:30:05Z"),
            ("1,918,442", "1918442"),
        ];
        for (given, meant) in cases {
            assert_eq!(berlin.moment(given), meant);
        }
    }

    #[test]
    fn a_day_begins_in_the_zone_of_the_reader() {
        // In Berlin it is Monday already, and Sunday had 25 hours.
        let berlin = Clock::new(text::time("2026-10-25T23:30:00Z").expect("a time"), Some("Europe/Berlin"));
        assert_eq!(
            [1, 0].map(|days| berlin.midnight(days).to_string()),
            ["2026-10-24T22:00:00.000Z", "2026-10-25T23:00:00.000Z"]
        );
    }

    #[test]
    fn times_are_local_and_name_other_days() {
        let noon = text::time("2026-12-20T12:00:00Z").expect("a time");
        let at = |zone, time| Clock::new(noon, zone).at(time).into_string();
        assert!(at(None, "2026-12-20T09:30:00Z").ends_with(">09:30</time>"));
        assert!(at(None, "2026-12-19T09:30:00Z").ends_with(">19 Dec 09:30</time>"));
        assert!(at(Some("no such place"), "2025-12-19T09:30:00Z").ends_with(">19 Dec 2025 09:30</time>"));
    }
}
