//! The times of one file's samples.

use super::calendar::{TIME_MAX, Times};
use super::grid::TEXT_BYTES_MAX;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Maximum magnitude of a time that is a plain number, chosen so that sums of squares stay finite.
pub const NUMBER_MAX: f64 = 1e30;

/// A file's time coordinate. It has one value per time step, or one per sample if it differs between the members.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub enum TimeAxis {
    #[default]
    Absent,
    Dates(Times),
    /// Times that are not dates, such as years or lead times.
    Numbers {
        units: String,
        values: Vec<f64>,
    },
    /// The file has a time coordinate that cannot be decoded, for example because it is text. Holds the coordinate's
    /// name.
    Unreadable(String),
}

impl TimeAxis {
    /// Returns the times if they are dates.
    pub fn dates(&self) -> Option<&Times> {
        if let TimeAxis::Dates(times) = self { Some(times) } else { None }
    }

    /// Returns the times as numbers, with dates in seconds, or nothing if they are unknown.
    pub fn values(&self) -> Vec<f64> {
        match self {
            TimeAxis::Dates(times) => times.seconds.iter().map(|time| *time as f64).collect(),
            TimeAxis::Numbers { values, .. } => values.clone(),
            TimeAxis::Absent | TimeAxis::Unreadable(_) => Vec::new(),
        }
    }

    /// Formats one of the [`TimeAxis::values`].
    pub fn format(&self, value: f64) -> String {
        match self {
            TimeAxis::Dates(times) => times.calendar.format(value as i64),
            _ => format!("{value}"),
        }
    }

    /// Whether equal values of the two axes are the same time.
    pub fn is_comparable(&self, other: &TimeAxis) -> bool {
        match (self, other) {
            (TimeAxis::Absent, TimeAxis::Absent) => true,
            (TimeAxis::Dates(ours), TimeAxis::Dates(theirs)) => ours.calendar.is_comparable(theirs.calendar),
            (TimeAxis::Numbers { units: ours, .. }, TimeAxis::Numbers { units: theirs, .. }) => ours == theirs,
            _ => false,
        }
    }

    /// Whether an axis from an untrusted source is within the limits, and has one of these `lengths`.
    pub fn is_consistent(&self, lengths: [u64; 2]) -> bool {
        match self {
            TimeAxis::Absent => true,
            TimeAxis::Dates(Times { seconds, .. }) => {
                lengths.contains(&(seconds.len() as u64))
                    && seconds.iter().all(|time| (-TIME_MAX..=TIME_MAX).contains(time))
            }
            TimeAxis::Numbers { units, values } => {
                lengths.contains(&(values.len() as u64))
                    && values.iter().all(|time| time.abs() <= NUMBER_MAX)
                    && units.len() <= TEXT_BYTES_MAX
            }
            TimeAxis::Unreadable(name) => name.len() <= TEXT_BYTES_MAX,
        }
    }
}
