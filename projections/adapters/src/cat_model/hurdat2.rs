//! Parser for HURDAT2, the National Hurricane Center's best track format.
//!
//! Each storm has a header line (`AL041992, ANDREW, 66,`) followed by one line per track point (`19920816, 1800,  , TD,
//! 10.8N,  35.5W,  25, 1010, …`). The 21st field is the radius of maximum wind. The format has no environmental
//! pressure, so we use 1010 hPa, which is typical for the basins it covers.

use super::builder::{Builder, FormatReader, Time};
use super::table::{Row, fault};
use super::time::{compact, year};
use super::tracks::{PRESSURE, RMAX_NM_MAX, VMAX_KN_MAX};
use alloc::format;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;

const PENV: f64 = 1010.0;
const FIELDS_MIN: usize = 8;
const RMAX_FIELD: usize = 20;

/// Parses a HURDAT2 storm track file line by line.
#[derive(Debug, Default)]
pub struct Reader {
    /// Line number of the current storm's header, or 0 before the first one.
    header: u64,
    /// The number of track points that the current storm's header declares. `found` is the number parsed so far.
    declared: u64,
    found: u64,
}

impl FormatReader for Reader {
    fn row(&mut self, row: &Row<'_>, builder: &mut Builder) -> Result<(), Fault> {
        // A storm's header starts with a letter, and declares how many rows follow. Those start with a date.
        if row.field(0).starts_with(|c: char| c.is_ascii_alphabetic()) {
            self.end(builder)?;
            let Ok(count) = row.field(2).parse::<u64>() else {
                let detail = "expected a storm header such as `AL041992, ANDREW, 66,`";
                return Err(fault(row.line, FailureCode::BadHeader, detail));
            };
            self.header = row.line;
            self.declared = count;
            self.found = 0;
            return builder.start(row.line, row.field(0));
        }
        // `header` is the line number of the latest storm header, or 0 before the first.
        if self.header == 0 {
            let detail = "the file must start with a storm header such as `AL041992, ANDREW, 66,`";
            return Err(fault(row.line, FailureCode::BadHeader, detail));
        }
        self.found += 1;
        if row.len() < FIELDS_MIN {
            let detail = format!("expected at least {FIELDS_MIN} fields, found {}", row.len());
            return Err(fault(row.line, FailureCode::BadLine, &detail));
        }
        let Some(seconds) = compact(row.field(0), row.field(1)) else {
            return Err(fault(row.line, FailureCode::BadTime, "expected a date and time such as `19920816, 1800`"));
        };
        let fields = [
            Some(degrees(row, "lat", 4, 'N', 'S', 90.0)?),
            Some(degrees(row, "lon", 5, 'E', 'W', 360.0)?),
            row.optional("wind", 6, 0.0, VMAX_KN_MAX)?,
            row.optional("pressure", 7, PRESSURE.0, PRESSURE.1)?,
            Some(PENV),
            row.optional("radius of maximum wind", RMAX_FIELD, 0.0, RMAX_NM_MAX)?,
        ];
        if self.found == 1 {
            builder.starts_in(year(seconds));
        }
        builder.node(row.line, Time::At(seconds), fields)
    }

    fn end(&mut self, builder: &mut Builder) -> Result<(), Fault> {
        if self.found != self.declared {
            let what = ("storm", "with a row count that does not match the header");
            builder.warnings.count(FailureCode::RowCountMismatch, what, format_args!("on line {}", self.header));
        }
        Ok(())
    }
}

/// Parses a coordinate such as `35.5W`, whose last letter is `plus` or `minus` and gives the sign.
fn degrees(row: &Row<'_>, name: &str, column: usize, plus: char, minus: char, max: f64) -> Result<f64, Fault> {
    let text = row.field(column);
    let (magnitude, sign) = match (text.strip_suffix(plus), text.strip_suffix(minus)) {
        (Some(magnitude), _) => (magnitude, 1.0),
        (_, Some(magnitude)) => (magnitude, -1.0),
        _ => {
            // If the text is not even a number, report that instead of the missing letter.
            row.number(name, text)?;
            return Err(fault(row.line, FailureCode::BadNumber, &format!("`{name}` must end with {plus} or {minus}")));
        }
    };
    let value = sign * row.within(name, row.number(name, magnitude)?, 0.0, max)?;
    // The official file contains longitudes such as 185W.
    Ok(if value < -180.0 { value + 360.0 } else { value })
}
