//! The name of the folder that a task's outputs are saved to, such as `rate-0.1_run-2`.
//!
//! Names follow the BIDS convention. Hive's `rate=0.1` would be read as an assignment by awk and make, and as a rename
//! when passed as an input.

use super::Parameter;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// Maximum number of a parameter table's columns that appear in the name of a task's output folder.
const COLUMNS_MAX: usize = 4;
/// Maximum number of rows that are checked for distinct folder names. A longer axis is assumed to have duplicates.
const COMPARED_ROWS_MAX: u64 = 100_000;
const VALUE_BYTES_MAX: usize = 48;
const NAME_BYTES_MAX: usize = 200;

/// How the folders of a plan's tasks are named. No two tasks get the same name, even where case is ignored.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Folders {
    /// The positions of the parameters that appear in a folder's name.
    parameters: Vec<usize>,
    /// Whether names start with the task's number, because those parameters may not tell all tasks apart.
    pub are_numbered: bool,
}

impl Folders {
    /// Chooses which of an axis's `parameters` appear in folder names: as many of the first ones as it takes to tell
    /// its rows apart. If that fails, or there are too many rows to compare, the folders are numbered as well.
    pub fn add_axis(&mut self, parameters: Range<usize>, rows: Range<u64>, values: impl Fn(u64) -> Vec<String>) {
        let are_distinct = |column_count: &usize| {
            let hash = |row| {
                let words: Vec<String> = values(row).iter().take(*column_count).map(|value| word(value)).collect();
                Digest::of(words.join("/").to_lowercase().as_bytes()).0.first_chunk::<8>().copied()
            };
            let mut hashes: Vec<_> = rows.clone().map(hash).collect();
            hashes.sort_unstable();
            hashes.windows(2).all(|pair| pair[0] != pair[1])
        };
        let mut column_counts = 1..=parameters.len().min(COLUMNS_MAX);
        let column_count = if rows.end <= COMPARED_ROWS_MAX { column_counts.find(are_distinct) } else { None };
        if column_count.is_none() {
            self.are_numbered = true;
        }
        self.parameters.extend(parameters.take(column_count.unwrap_or(1)));
    }

    /// Returns the name of a task's folder, given all of the plan's `parameters` and the task's `values` of them.
    pub fn name(&self, task: u32, parameters: &[Parameter], values: &[String]) -> String {
        if self.parameters.is_empty() {
            return task.to_string();
        }
        let name_and_value =
            |position: &usize| format!("{}-{}", word(&parameters[*position].name), word(&values[*position]));
        let name = self.parameters.iter().map(name_and_value).collect::<Vec<_>>().join("_");
        // If a value contains `_NAME-` for one of the parameters, different values could produce the same folder name.
        // Such a name is prefixed with the task's number.
        let is_ambiguous = self.parameters[1..].iter().any(|position| {
            let start = format!("_{}-", word(&parameters[*position].name)).to_lowercase();
            name.to_lowercase().matches(&start).count() > 1
        });
        if self.are_numbered || is_ambiguous || name.len() > NAME_BYTES_MAX {
            // A numbered name cannot collide with an unnumbered one, because no parameter's name starts with a digit.
            return format!("{task}_{}", &name[..name.floor_char_boundary(NAME_BYTES_MAX)]);
        }
        name
    }
}

/// Makes a value safe for a folder's name, by replacing the characters that are special to a shell or a file system. A
/// long value is cut to its end, which is the distinctive part of a path.
fn word(value: &str) -> String {
    let safe = value.trim().trim_end_matches('.').replace(|c: char| !c.is_alphanumeric() && !"+-.".contains(c), "_");
    safe[safe.ceil_char_boundary(safe.len().saturating_sub(VALUE_BYTES_MAX))..].into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeSet;

    /// Returns the folders for a table with the columns `a` and `b`.
    fn names(rows: &[[&str; 2]]) -> Vec<String> {
        let parameters = ["a", "b"].map(|name| Parameter { name: name.into(), is_numeric: false });
        let values = |row: u64| rows[row as usize].map(String::from).to_vec();
        let mut folders = Folders::default();
        folders.add_axis(0..2, 0..rows.len() as u64, values);
        (0..rows.len() as u32).map(|task| folders.name(task, &parameters, &values(task.into()))).collect()
    }

    #[test]
    fn name_has_the_columns_that_tell_rows_apart() {
        assert_eq!(names(&[["0.1", "x"], ["0.2", "x"]]), ["a-0.1", "a-0.2"]);
        assert_eq!(names(&[["1", "x"], ["1", "y"]]), ["a-1_b-x", "a-1_b-y"]);
        assert_eq!(names(&[["1", "x"], ["1", "X"]]), ["0_a-1", "1_a-1"]);
    }

    #[test]
    fn any_values_give_distinct_and_harmless_names() {
        let long = "é".repeat(300);
        let values = ["", "..", "../x", "x", "X", "x_b-x", "x b-x", "\u{1b}[2J\n", "$(x)'", &long];
        let rows = Vec::from_iter(values.iter().flat_map(|a| values.map(|b| [*a, b])));
        for (first, second) in rows.iter().flat_map(|first| rows.iter().map(move |second| (*first, *second))) {
            let names = names(&[first, second, [first[0], "other"]]);
            assert_eq!(BTreeSet::from_iter(names.iter().map(|name| name.to_lowercase())).len(), 3, "{names:?}");
            assert_eq!(crate::command::check_path(&names[0]), Ok(()));
            assert!(!names[0].contains(['/', ' ', '$', '\'']), "{names:?}");
        }
    }
}
