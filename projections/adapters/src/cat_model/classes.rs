//! Assigns each insured location a vulnerability curve and a group, from the columns of the exposure file that the spec
//! names in `vulnerability_by` and `group_by`.

use super::formats::Files;
use super::header::{Header, normalized};
use super::table::{Row, fault, is_missing};
use super::texts::END;
use crate::warnings::Warnings;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode};
use forge_spec::faults::excerpt;

/// Separates the values in a group's label, which consists of the group's value in each `group_by` column. No value
/// contains this character, because the CSV parser rejects files that do.
pub const SEPARATOR: &str = "\x1f";
/// Maximum size of the label of a group of locations, which consists of the group's values in the `group_by` columns.
const LABEL_BYTES_MAX: usize = 512;

/// Returns an upper bound on the total size of the group labels (the values in the `group_by` columns) in an exposure
/// file of this size. The labels can be larger than the file, because a Latin-1 byte can become two in UTF-8, and a row
/// may omit its last separators.
pub fn labels_bytes_max(files: &Files, file_bytes: u64) -> u64 {
    if files.group_by.is_empty() { 0 } else { (4 * file_bytes).min(128 << 20) }
}

/// Assigns a curve and a group to each row of an exposure.
#[derive(Debug)]
pub struct Classes<'a> {
    curve_column: Option<usize>,
    /// The keys of the spec's `vulnerabilities`, in ascending order.
    curve_names: &'a [String],
    group_columns: Vec<usize>,
    /// The number of each group, by the digest of its label. Groups are numbered in order of appearance.
    groups: BTreeMap<Digest, u32>,
    /// The names of the `group_by` columns, and then each group's values in those columns (its label). Each entry is
    /// followed by [`END`]. Empty if the spec has no `group_by`.
    pub labels: String,
    labels_bytes_max: usize,
}

impl<'a> Classes<'a> {
    /// Finds the columns that the spec names, given the first row of a file of this size.
    ///
    /// # Errors
    /// Fails with `missing_column`, `duplicate_column` or `out_of_range`.
    pub fn new(files: &'a Files, file_bytes: u64, first: &Row<'_>) -> Result<Classes<'a>, Fault> {
        let header = Header::new(first);
        let find = |field: &str, name: &String| {
            header.find(&[&normalized(name)])?.ok_or_else(|| {
                let missing = header.missing(&[&excerpt(name)]);
                Fault::new(missing.code, format!("{}; `{field}` must name one of these", missing.detail))
            })
        };
        let curve_column = files.vulnerability_by.as_ref().map(|name| find("vulnerability_by", name)).transpose()?;
        let mut classes = Classes {
            curve_column,
            curve_names: &files.curve_names,
            group_columns: files.group_by.iter().map(|name| find("group_by", name)).collect::<Result<_, _>>()?,
            groups: BTreeMap::new(),
            labels: String::new(),
            labels_bytes_max: labels_bytes_max(files, file_bytes) as usize,
        };
        if !classes.group_columns.is_empty() {
            classes.labels.reserve_exact(classes.labels_bytes_max);
            classes.add_label(&classes.label(first), first.line)?;
        }
        Ok(classes)
    }

    /// Returns the indexes of the exposure columns that choose a location's group and vulnerability curve.
    pub fn used(&self) -> Vec<usize> {
        self.group_columns.iter().copied().chain(self.curve_column).collect()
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
            warnings.count(FailureCode::BlankField, what, format_args!("on line {}", row.line));
            return Ok(0);
        }
        let detail = format!(
            "`{}` is `{}`, which is not a key of `vulnerabilities` in the job spec",
            header.given(column),
            excerpt(name)
        );
        Err(fault(row.line, FailureCode::UnknownValue, &detail))
    }

    /// Returns the number of the group that a row's `group_by` columns put it in. Returns 0 if the spec has no
    /// `group_by`.
    ///
    /// # Errors
    /// Fails with `out_of_range` if the labels are too long.
    pub fn group(&mut self, row: &Row<'_>) -> Result<u32, Fault> {
        if self.group_columns.is_empty() {
            return Ok(0);
        }
        let label = self.label(row);
        let next = self.groups.len() as u32;
        let group = *self.groups.entry(Digest::of(label.as_bytes())).or_insert(next);
        if group == next {
            self.add_label(&label, row.line)?;
        }
        Ok(group)
    }

    fn label(&self, row: &Row<'_>) -> String {
        let values: Vec<&str> = self.group_columns.iter().map(|column| row.field(*column)).collect();
        values.join(SEPARATOR)
    }

    fn add_label(&mut self, label: &str, line: u64) -> Result<(), Fault> {
        if label.len() > LABEL_BYTES_MAX || self.labels.len() + label.len() >= self.labels_bytes_max {
            let detail = format!(
                "the values in the `group_by` columns exceed {LABEL_BYTES_MAX} bytes for one group, or {} for all \
                 groups together",
                self.labels_bytes_max
            );
            return Err(fault(line, FailureCode::OutOfRange, &detail));
        }
        self.labels.push_str(label);
        self.labels.push(END);
        Ok(())
    }
}
