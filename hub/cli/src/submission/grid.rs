//! Turns the values of `--each` into the parameters of each of a sweep's jobs.

use crate::arguments::each::Each;
use crate::terminal::fail::Failure;
use crate::terminal::output::{join, shell_word};
use forge_api::group::{PARAMETER_PREFIX, SIZE_MAX};
use forge_api::readable::grouped;
use forge_event::Digest;
use forge_event::limits::NAME_BYTES_MAX;
use forge_tasks::command::{Axis, Grid, Table};
use std::fmt;

/// The spec fields that a sweep varies, with their values for one of its jobs, written as in `KEY=VALUE`. An empty
/// value leaves the field at its default.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Combination(Vec<(String, String)>);

impl Combination {
    /// Returns the arguments that set the fields.
    pub fn pairs(&self) -> Vec<String> {
        self.0.iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| format!("{name}={value}")).collect()
    }

    /// Returns the names and values as the table shows them: a file as its path, and only the end of a long value.
    pub fn values(&self) -> impl Iterator<Item = (String, String)> {
        self.0.iter().map(|(name, value)| {
            let value = value.strip_prefix('@').unwrap_or(value).replace(char::is_control, " ");
            if value.len() <= NAME_BYTES_MAX {
                return (name.clone(), value);
            }
            let kept_bytes = NAME_BYTES_MAX - '…'.len_utf8();
            let start = value.ceil_char_boundary(value.len() - kept_bytes);
            (name.clone(), format!("…{}", &value[start..]))
        })
    }

    pub fn labels(&self) -> impl Iterator<Item = (String, String)> {
        self.values().map(|(name, value)| (format!("{PARAMETER_PREFIX}{name}"), value))
    }
}

impl fmt::Display for Combination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join(self.values(), " ", |(name, value)| shell_word(&format!("{name}={value}")).into_owned()))
    }
}

/// Returns every combination of the values of the `--each` options (the axes). The last option varies fastest.
///
/// # Errors
/// A usage error if an axis is invalid, a field is varied twice, or there are more than [`SIZE_MAX`] combinations.
pub fn combinations(each: &[String]) -> Result<Vec<Combination>, Failure> {
    let mut axes = Vec::new();
    let mut tables = Vec::new();
    for text in each {
        axes.push(match Each::parse(text)? {
            Each::Inline(axis) => axis,
            Each::Files { name, paths } => {
                Axis::Values { name, values: paths.iter().map(|path| format!("@{path}")).collect() }
            }
            Each::Table { csv, table, .. } => {
                tables.push(table);
                Axis::Table { table: Digest::of(&csv) }
            }
        });
    }
    let grid = Grid::new(&axes, &tables, Table::headings);
    if let Some((_, name)) = grid.duplicates().next() {
        return Err(Failure::usage(format!("`{name}` is varied more than once with `--each`")));
    }
    if grid.count() > SIZE_MAX as u64 {
        let detail =
            format!("with {} combinations, the sweep exceeds {} jobs", grouped(grid.count()), grouped(SIZE_MAX as u64));
        return Err(Failure::usage(detail).with_fix("use fewer values, or split it into several sweeps"));
    }
    let combination = |index| {
        // Skip a column without a heading, which is the row index that a data frame writes to its CSV file.
        let named = grid.combination(index).filter(|(name, _)| !name.is_empty());
        Combination(named.map(|(name, value)| (name.clone(), value.trim().to_owned())).collect())
    };
    Ok((0..grid.count()).map(combination).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grid(each: &[&str]) -> Result<Vec<Combination>, Failure> {
        combinations(&each.iter().map(|text| text.to_string()).collect::<Vec<_>>())
    }

    #[test]
    fn table_is_crossed_with_other_axes_and_keeps_nested_field_names() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, ",video.codec,crf\n0,h264, 20\n1,ffv1,\n").expect("a table");
        let found = grid(&[file.path().to_str().expect("UTF-8"), "gop=10..20..10"]).expect("a valid grid");
        assert_eq!(
            join(&found, " / ", |combination| combination.pairs().join(" ")),
            "video.codec=h264 crf=20 gop=10 / video.codec=h264 crf=20 gop=20 / \
             video.codec=ffv1 gop=10 / video.codec=ffv1 gop=20"
        );
    }

    #[test]
    fn size_is_limited_and_a_field_is_varied_once() {
        assert_eq!(grid(&["a=1..100", "b=1..10"]).expect("the largest sweep").len(), SIZE_MAX);
        for each in [&["a=1..100", "b=1..11"][..], &["a=1..1e15"], &["a=1,2", "a=3"]] {
            assert!(grid(each).is_err(), "{each:?}");
        }
    }

    #[test]
    fn long_path_fits_into_a_label() {
        let combination = Combination(vec![("input".into(), format!("@{}/a.mov", "é".repeat(200)))]);
        let (name, value) = combination.labels().next().expect("a label");
        assert!(name == "each.input" && value.len() <= NAME_BYTES_MAX && value.ends_with("é/a.mov"), "{value}");
    }
}
