//! Turns the values of `--each` into the parameters of each of a sweep's jobs.

use crate::arguments::each::Each;
use crate::terminal::fail::Failure;
use crate::terminal::output::{join, shell_word};
use forge_adapters::command::Table;
use forge_api::readable::grouped;
use forge_api::sweep::{PARAMETER_PREFIX, SIZE_MAX};
use forge_event::limits::NAME_BYTES_MAX;
use std::collections::BTreeSet;
use std::fmt;

/// The varied fields of one job, with their values as in `KEY=VALUE`. An empty value leaves the field at its default.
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
            let start = value.ceil_char_boundary(value.len().saturating_sub(NAME_BYTES_MAX - '…'.len_utf8()));
            (name.clone(), if value.len() <= NAME_BYTES_MAX { value } else { format!("…{}", &value[start..]) })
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

/// Returns the cartesian product of the axes, in which the last one varies fastest.
///
/// # Errors
/// A usage error if an axis is invalid, a field is varied twice, or there are more than [`SIZE_MAX`] combinations.
pub fn combinations(each: &[String]) -> Result<Vec<Combination>, Failure> {
    let (mut grid, mut names) = (vec![Combination::default()], BTreeSet::new());
    for text in each {
        let rows = rows(Each::parse(text)?)?;
        if let Some((name, _)) = rows.iter().take(1).flatten().find(|(name, _)| !names.insert(name.clone())) {
            return Err(Failure::usage(format!("`{name}` is varied more than once")));
        }
        if grid.len() * rows.len() > SIZE_MAX {
            let detail = format!("with `--each {text}`, the sweep exceeds {} jobs", grouped(SIZE_MAX as u64));
            return Err(Failure::usage(detail).with_fix("use fewer values, or split it into several sweeps"));
        }
        let product =
            grid.iter().flat_map(|outer| rows.iter().map(|row| Combination([&outer.0[..], &row[..]].concat())));
        grid = product.collect();
    }
    Ok(grid)
}

/// Returns the rows of an axis. Of one that is too long, it returns just enough to tell.
fn rows(each: Each) -> Result<Vec<Vec<(String, String)>>, Failure> {
    fn column(name: &str, values: impl Iterator<Item = String>) -> Vec<Vec<(String, String)>> {
        values.take(SIZE_MAX + 1).map(|value| vec![(name.to_owned(), value)]).collect()
    }
    Ok(match each {
        Each::Values { name, values } => column(&name, values.into_iter()),
        Each::Range { name, from, to, step } => {
            column(&name, (from..=to).step_by(step as usize).map(|n| n.to_string()))
        }
        Each::Files { name, paths } => column(&name, paths.iter().map(|path| format!("@{path}"))),
        Each::Table { source, csv } => {
            let table = Table::parse(&csv)
                .map_err(|fault| Failure::usage(format!("{source}: {}", fault.detail)).with_fix(fault.fix))?;
            let row = |at: usize| -> Vec<(String, String)> {
                // A first column without a heading is a data frame's index.
                let cells = table.headings().iter().zip(table.row(at)).filter(|(name, _)| !name.is_empty());
                cells.map(|(name, value)| (name.clone(), value.trim().to_owned())).collect()
            };
            (0..table.row_count().min(SIZE_MAX + 1)).map(row).collect()
        }
    })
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
