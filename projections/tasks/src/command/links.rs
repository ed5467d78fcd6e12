//! Links among the files that tasks select from earlier jobs.

use super::manifest::InputFile;
use super::path::resolve_link;
use super::{EntryKind, TreeEntry};
use alloc::collections::BTreeMap;
use alloc::string::String;

/// Maximum number of links in a row that are followed.
const HOPS_MAX: usize = 8;

/// Replaces a link with the file that it points to, if one of the `named` paths selects the link without that file.
///
/// `trees` says, for each file, which earlier job it came from, as an index. The files must be sorted by path, and then
/// by that index.
pub(super) fn copy_targets(files: &mut [InputFile], trees: &[usize], named: &BTreeMap<String, bool>) {
    for at in 0..files.len() {
        if let Some(entry) = replacement(at, files, trees, named) {
            files[at].entry = entry;
        }
    }
}

/// Returns a copy of the file that `files[link]` leads to, under the link's path, if the link is selected without its
/// target.
fn replacement(link: usize, files: &[InputFile], trees: &[usize], named: &BTreeMap<String, bool>) -> Option<TreeEntry> {
    let mut target = follow(link, files, trees)?;
    let path = files[link].path();
    // Find the innermost named path that selects the link.
    let mut selection = path;
    while !named.contains_key(selection) {
        selection = selection.rsplit_once('/')?.0;
    }
    // If the target is inside that folder too, the link works as it is.
    if files[target].path().strip_prefix(selection).is_some_and(|rest| rest.starts_with('/')) {
        return None;
    }
    for _ in 0..HOPS_MAX {
        let entry = &files[target].entry;
        if matches!(entry.kind, EntryKind::File { .. }) {
            return Some(TreeEntry { path: path.into(), ..entry.clone() });
        }
        target = follow(target, files, trees)?;
    }
    None
}

/// If the file at position `link` is a link to an entry of its own tree, returns the position of that entry.
fn follow(link: usize, files: &[InputFile], trees: &[usize]) -> Option<usize> {
    let EntryKind::Link { target } = &files[link].entry.kind else { return None };
    let path = resolve_link(files[link].path(), target)?;
    // Several trees may have this path. Their entries are adjacent, and ordered by tree.
    let start = files.partition_point(|file| file.path() < path.as_str());
    let end = files.partition_point(|file| file.path() <= path.as_str());
    let offset = trees[start..end].binary_search(&trees[link]).ok()?;
    Some(start + offset)
}
