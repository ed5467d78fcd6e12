//! The exposure columns that the spec names, which choose each location's vulnerability curve.

use super::formats::Files;
use super::header::{Header, normalized};
use super::table::{Row, fault, is_missing};
use crate::faults::excerpt;
use crate::warnings::Warnings;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;

/// Assigns a curve to each row of an exposure.
#[derive(Debug)]
pub struct Classes<'a> {
    curve_column: Option<usize>,
    /// The keys of the spec's `vulnerabilities`, in ascending order.
    curve_names: &'a [String],
}

impl<'a> Classes<'a> {
    /// Finds the columns that the spec names.
    ///
    /// # Errors
    /// Fails with `missing_column` or `duplicate_column`.
    pub fn new(files: &'a Files, header: &Header) -> Result<Classes<'a>, Fault> {
        let find = |field: &str, name: &String| {
            header.find(&[&normalized(name)])?.ok_or_else(|| {
                let missing = header.missing(&[&excerpt(name)]);
                Fault::new(missing.code, format!("{}; `{field}` must name one of these", missing.detail))
            })
        };
        let curve_column = files.vulnerability_by.as_ref().map(|name| find("vulnerability_by", name)).transpose()?;
        Ok(Classes { curve_column, curve_names: &files.curve_names })
    }

    /// Returns the columns that are read.
    pub fn used(&self) -> Vec<usize> {
        self.curve_column.into_iter().collect()
    }

    /// Returns the position of a row's curve among [`Spec::curves`](super::spec::Spec::curves).
    ///
    /// # Errors
    /// Fails with `unknown_value` if the spec has no such curve.
    pub fn curve(&self, header: &Header, row: &Row<'_>, warnings: &mut Warnings) -> Result<u8, Fault> {
        let Some(column) = self.curve_column else { return Ok(0) };
        let name = row.field(column);
        if let Ok(index) = self.curve_names.binary_search_by(|known| known.as_str().cmp(name)) {
            return Ok(index as u8 + 1);
        }
        if is_missing(name) {
            let what = ("location", "given the curve `vulnerability` for lack of a value in `vulnerability_by`");
            warnings.count(FailureCode::MissingValue, what, format_args!("on line {}", row.line));
            return Ok(0);
        }
        let detail =
            format!("`{}` is `{}`, which is not a key of `vulnerabilities`", header.given(column), excerpt(name));
        Err(fault(row.line, FailureCode::UnknownValue, &detail))
    }
}
