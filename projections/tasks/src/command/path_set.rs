//! A compact description of some of the paths in a sorted list.
//!
//! A task's result has room for a few dozen paths, but `rm -r frames` or `rm *.tmp` can delete thousands of files. The
//! hub knows the list that they come from, so the result names only the first and the last path of each run of
//! neighbours, and the ending that all of them share.

use alloc::string::String;
use alloc::vec::Vec;
use forge_spec::encoding;
use serde::{Deserialize, Serialize};

/// Maximum size of an encoded set. It has room for one range, even with the longest paths.
const BYTES_MAX: usize = 3 * super::PATH_BYTES_MAX + 28;
const RANGES_MAX: usize = 256;

/// Some of the paths in a sorted list. The set says nothing about a path that is not in that list.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PathSet {
    /// The ending of every path in the set.
    suffix: String,
    /// The first and the last path of each range, in ascending order.
    #[serde(deserialize_with = "encoding::at_most::<_, _, RANGES_MAX>")]
    ranges: Vec<(String, String)>,
}

impl PathSet {
    /// Returns the set of those of the sorted `paths` that are marked `true`, or `None` if it would be too large.
    pub fn exactly(paths: &[(&str, bool)]) -> Option<PathSet> {
        Some(PathSet::of(paths)).filter(PathSet::is_valid)
    }

    /// Like [`PathSet::exactly`], but a set that would be too large also gets the paths between its members.
    pub fn at_least(paths: &[(&str, bool)]) -> PathSet {
        let mut set = PathSet::of(paths);
        if !set.is_valid()
            && let Some((_, last)) = set.ranges.last().cloned()
        {
            set.ranges.truncate(1);
            set.ranges[0].1 = last;
        }
        set
    }

    fn of(paths: &[(&str, bool)]) -> PathSet {
        let members = paths.iter().filter(|(_, is_member)| *is_member).map(|(path, _)| *path);
        let Some(suffix) = members.reduce(common_suffix) else { return PathSet::default() };
        let candidates = Vec::from_iter(paths.iter().copied().filter(|(path, _)| path.ends_with(suffix)));
        let mut ranges = Vec::new();
        for run in candidates.chunk_by(|a, b| a.1 == b.1) {
            let (first, is_member) = run[0];
            let (last, _) = run[run.len() - 1];
            if is_member {
                ranges.push((String::from(first), String::from(last)));
            }
        }
        PathSet { suffix: suffix.into(), ranges }
    }

    /// Returns whether the set has no path.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns whether the set has `path`.
    pub fn contains(&self, path: &str) -> bool {
        let index = self.ranges.partition_point(|(_, last)| last.as_str() < path);
        path.ends_with(self.suffix.as_str()) && self.ranges.get(index).is_some_and(|(first, _)| first.as_str() <= path)
    }

    /// Returns the lowest and the highest path of the set.
    pub fn bounds(&self) -> Option<(&str, &str)> {
        Some((self.ranges.first()?.0.as_str(), self.ranges.last()?.1.as_str()))
    }

    pub(super) fn is_valid(&self) -> bool {
        self.ranges.len() <= RANGES_MAX && encoding::encode(self).len() <= BYTES_MAX
    }
}

fn common_suffix<'p>(mut one: &'p str, other: &'p str) -> &'p str {
    while !other.ends_with(one) {
        one = &one[one.ceil_char_boundary(1)..];
    }
    one
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::format;

    fn marked(names: &[String], is_member: impl Fn(usize) -> bool) -> Vec<(&str, bool)> {
        names.iter().enumerate().map(|(index, name)| (name.as_str(), is_member(index))).collect()
    }

    #[test]
    fn files_with_one_ending_need_one_range() {
        let names = Vec::from_iter((0..1000).flat_map(|n| [format!("{n:04}.csv"), format!("{n:04}.tmp")]));
        let paths = marked(&names, |index| index % 2 == 1 && index > 10);
        let set = PathSet::exactly(&paths).expect("one range fits");
        assert_eq!(set.bounds(), Some(("0005.tmp", "0999.tmp")));
        assert!(paths.iter().all(|(path, is_member)| set.contains(path) == *is_member), "{set:?}");
    }

    #[test]
    fn scattered_set_is_refused_or_widened() {
        let names = Vec::from_iter((0..2000).map(|n| format!("é{n:04}")));
        let paths = marked(&names, |index| index % 2 == 1);
        assert_eq!(PathSet::exactly(&paths), None);
        let set = PathSet::at_least(&paths);
        assert!(set.is_valid() && names[1..].iter().all(|name| set.contains(name)), "{set:?}");
        assert!(!set.contains(&names[0]));
    }
}
