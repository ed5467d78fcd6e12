//! The problems with the input files that can make the losses wrong. See [`waivers`](crate::waivers).

use crate::waivers::Doubts;
use crate::warnings::Warnings;
use forge_event::FailureCode;

/// The error codes that fail a job unless its spec waives them.
pub const DOUBTS: Doubts = &[
    "ambiguous_terms",
    "ambiguous_track",
    "duplicate_location",
    "ignored_quantity",
    "ignored_terms",
    "malformed_rows",
    "misplaced_exposure",
    "missing_value",
    "mixed_currencies",
    "row_count_mismatch",
    "too_fast",
    "unknown_record_length",
    "unknown_unit",
];

/// A published track file may have one flaw of each sort in this many rows.
const ROWS_PER_FLAW: u64 = 100;
/// Maximum number of consecutive rows of a published track file that may be unreadable. More would hide a storm.
const UNREADABLE_RUN_MAX: u64 = 2;

/// Tells the isolated flaws of a published track file from damage.
///
/// The official files have a few bad rows, which the standard tools skip. The 2024 edition of HURDAT2 for the Pacific,
/// for example, has one pressure of 0. A user's own table has no such allowance.
#[derive(Clone, Copy, Debug, Default)]
pub struct Flaws {
    /// Whether the file has the layout of HURDAT2, IBTrACS or STORM.
    pub is_published: bool,
    rows: u64,
    /// The number of unreadable rows since the last readable one.
    unreadable_run: u64,
    unreadable_run_max: u64,
}

impl Flaws {
    /// Counts a row. A row whose only fault is a value out of range is readable.
    pub fn add_row(&mut self, fault: Option<FailureCode>) {
        let is_readable = matches!(fault, None | Some(FailureCode::OutOfRange));
        self.rows += 1;
        self.unreadable_run = if is_readable { 0 } else { self.unreadable_run + 1 };
        self.unreadable_run_max = self.unreadable_run_max.max(self.unreadable_run);
    }

    /// Turns the doubts that are only isolated flaws into plain warnings.
    pub fn excuse(&self, warnings: &mut Warnings) {
        if !self.is_published || self.unreadable_run_max > UNREADABLE_RUN_MAX {
            return;
        }
        for code in [FailureCode::AmbiguousTrack, FailureCode::MalformedRows, FailureCode::TooFast] {
            warnings.recode_rare(code, self.rows / ROWS_PER_FLAW, FailureCode::IsolatedFlaw);
        }
    }
}
