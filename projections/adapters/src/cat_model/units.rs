//! Columns of wind speeds, pressures and radii, whose names may state a unit and an averaging period.
//!
//! Tracks are converted to 1-minute sustained winds in knots, pressures in hPa and radii in nautical miles.

use super::header::{Header, normalized};
use super::table::{Row, fault};
use super::tracks::{PRESSURE, RMAX_NM_MAX, VMAX_KN_MAX};
use super::wind::{KNOT_MS, NAUTICAL_KM};
use alloc::format;
use alloc::vec::Vec;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;
use forge_spec::faults::excerpt;

/// Ratio of the 10-minute to the 1-minute sustained wind.
pub const TEN_MINUTES: f64 = 0.88;
/// One statute mile in km.
const MILE_KM: f64 = 1.609344;

/// A physical quantity.
#[derive(Debug)]
pub struct Quantity {
    /// Spellings of each unit, and the divisor that converts it to the model's unit (knots, hPa or nautical miles).
    units: &'static [(&'static [&'static str], f64)],
    /// The valid range in the model's unit.
    range: (f64, f64),
}

/// Accepted units of wind speed, and its valid range in knots.
pub const WIND: Quantity = Quantity {
    units: &[
        (&["kn", "kt", "kts", "knot", "knots"], 1.0),
        (&["ms", "m_s", "mps", "m_s_1"], KNOT_MS),
        (&["kmh", "km_h", "kph"], NAUTICAL_KM),
        (&["mph"], NAUTICAL_KM / MILE_KM),
    ],
    range: (0.0, VMAX_KN_MAX),
};
/// Accepted units of air pressure, and its valid range in hPa.
pub const AIR_PRESSURE: Quantity =
    Quantity { units: &[(&["mb", "mbar", "hpa"], 1.0), (&["pa"], 100.0), (&["kpa"], 0.1)], range: PRESSURE };
/// Accepted units of the radius of maximum wind, and its valid range in nautical miles.
pub const RADIUS: Quantity = Quantity {
    units: &[
        (&["nm", "nmi", "nmile"], 1.0),
        (&["km"], NAUTICAL_KM),
        (&["m"], 1000.0 * NAUTICAL_KM),
        (&["mi", "miles"], NAUTICAL_KM / MILE_KM),
    ],
    range: (0.0, RMAX_NM_MAX),
};

/// A column that holds a [`Quantity`].
#[derive(Clone, Copy, Debug)]
pub struct Column {
    pub at: usize,
    /// The name without its unit and averaging period.
    pub base: &'static str,
    quantity: &'static Quantity,
    /// The divisor that converts the column's values to the model's unit, or `None` if the file states no unit.
    pub unit: Option<f64>,
    /// The ratio of the column's winds to 1-minute sustained winds, or `None` if the column's name states no averaging
    /// period.
    pub averaging: Option<f64>,
}

impl Quantity {
    fn unit(&self, name: &str) -> Option<f64> {
        self.units.iter().find(|(names, _)| names.contains(&name)).map(|(_, size)| *size)
    }

    /// Returns the columns that are named after one of `bases`, in that order, such as `vmax` or `vmax_10min_ms`.
    ///
    /// # Errors
    /// Fails with `duplicate_column`.
    pub fn columns(&'static self, header: &Header, bases: &[&'static str]) -> Result<Vec<Column>, Fault> {
        let mut found = Vec::new();
        for base in bases {
            for (at, name) in header.names().iter().enumerate() {
                if let Some(column) = self.column(at, name, base) {
                    // This fails if two columns have the name.
                    header.find(&[name])?;
                    found.push(column);
                }
            }
        }
        // Columns that the user has mapped explicitly override the others.
        if found.iter().any(|column| header.is_renamed(column.at)) {
            found.retain(|column| header.is_renamed(column.at));
        }
        Ok(found)
    }

    /// Returns the column at this index if its name is `base` with an optional unit and averaging period.
    pub fn column(&'static self, at: usize, name: &str, base: &'static str) -> Option<Column> {
        let mut suffix = name.strip_prefix(base)?.replace("_min", "min");
        let period = [("_10min", TEN_MINUTES), ("_1min", 1.0)].into_iter().find(|(period, _)| suffix.contains(period));
        if let Some((period, _)) = period {
            suffix = suffix.replacen(period, "", 1);
        }
        let unit = match suffix.as_str() {
            "" => None,
            unit => Some(self.unit(unit.strip_prefix('_')?)?),
        };
        Some(Column { at, base, quantity: self, unit, averaging: period.map(|(_, ratio)| ratio) })
    }
}

impl Column {
    /// Takes the unit from a row of units, as in IBTrACS.
    ///
    /// # Errors
    /// Fails with `unknown_unit`.
    pub fn read_unit(&mut self, row: &Row<'_>) -> Result<(), Fault> {
        let text = row.field(self.at);
        if !text.is_empty() {
            let known: Vec<&str> = self.quantity.units.iter().map(|(names, _)| names[0]).collect();
            let detail = format!("unknown unit `{}`; expected one of {}", excerpt(text), known.join(", "));
            let unit = self.quantity.unit(&normalized(text));
            self.unit = Some(unit.ok_or_else(|| fault(row.line, FailureCode::UnknownUnit, &detail))?);
        }
        Ok(())
    }

    /// Returns the column's value in the model's unit, or `None` if it is missing.
    ///
    /// # Errors
    /// As [`Row::optional`].
    pub fn read(&self, header: &Header, row: &Row<'_>) -> Result<Option<f64>, Fault> {
        let unit = self.unit.unwrap_or(1.0);
        let (min, max) = self.quantity.range;
        let value = row.optional(header.given(self.at), self.at, min * unit, max * unit)?;
        Ok(value.map(|value| value / unit / self.averaging.unwrap_or(1.0)))
    }
}
