//! The files that a command has written, but that match none of its outputs.
//!
//! They are discarded, and the task's result names them.

use super::{PATH_BYTES_MAX, check_path};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use forge_spec::encoding;
use serde::{Deserialize, Serialize};

/// Maximum number of [`Discarded::names`]. Together, they are no longer than one path may be.
const NAMES_MAX: usize = 8;

/// Starts the name of a discarded file that is in the task's home folder.
pub const IN_HOME: &str = "~/";
/// Starts the name of a discarded file that is elsewhere outside the folder in which the task runs.
pub const OUTSIDE: &str = "…/";

/// A bounded list of the files that a task has written and not kept, or that it has deleted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Discarded {
    /// The paths of the discarded files or, with a final slash, of folders that contain discarded files.
    #[serde(deserialize_with = "encoding::at_most::<_, _, NAMES_MAX>")]
    pub names: Vec<String>,
    /// The number of discarded files and folders that are not listed in `names`.
    pub unnamed_count: u32,
}

impl Discarded {
    /// Returns a list of these paths or, if there are too many to list, of the top-level folders that contain them.
    pub fn of(paths: &[String]) -> Discarded {
        let names = paths.iter().map(|path| match path.find('/') {
            Some(slash) if paths.len() > NAMES_MAX => &path[..=slash],
            _ => path.as_str(),
        });
        let mut discarded = Discarded::default();
        for name in BTreeSet::from_iter(names) {
            discarded.add(name);
        }
        discarded
    }

    /// Adds a name, or only counts it if it is unsafe or does not fit.
    pub fn add(&mut self, name: &str) {
        self.names.push(name.into());
        if !self.is_valid() {
            self.names.pop();
            self.unnamed_count += 1;
        }
    }

    /// Returns whether no file was discarded.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.unnamed_count == 0
    }

    pub(super) fn is_valid(&self) -> bool {
        self.names.len() <= NAMES_MAX
            && self.names.iter().map(String::len).sum::<usize>() <= PATH_BYTES_MAX
            && self.names.iter().all(|name| check_path(name.strip_suffix('/').unwrap_or(name)).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_folder_does_not_hide_the_other_files() {
        let frames = (0..100).map(|frame| alloc::format!("frames/{frame}.png"));
        let discarded = Discarded::of(&Vec::from_iter(frames.chain(["result.csv".into(), "a\u{1b}[2J".into()])));
        assert_eq!(discarded.names, ["frames/", "result.csv"]);
        assert_eq!(discarded.unnamed_count, 1);
    }
}
