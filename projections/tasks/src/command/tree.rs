//! The rules for a file tree, which are the same for inputs and outputs, and its digest.

use super::path::{below, check_path, collision, resolve_link};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{EntryKind, TreeEntry};
use forge_event::{Digest, FailureCode};
use forge_spec::faults::{FileFault, excerpt};

/// Maximum number of entries in a tree: a job's inputs, or the outputs of one task.
pub const TREE_ENTRIES_MAX: usize = 100_000;
/// Maximum size of an encoded tree.
pub const TREE_BYTES_MAX: u64 = 48 << 20;
/// Estimated memory needed per byte of an encoded list of files. It covers the encoded bytes, the decoded entries and a
/// second encoding.
pub(super) const TREE_FACTOR: u64 = 6;

/// Checks that all entries can be created in one folder, and that none leads out of it. They must be sorted by path.
pub(super) fn check<T>(items: &[T], entry: impl Fn(&T) -> &TreeEntry) -> Result<(), FileFault> {
    let mut previous = "";
    let mut folder_count = 0;
    for TreeEntry { path, kind, .. } in items.iter().map(&entry) {
        // Count only the folders that the previous path is not in.
        let common_prefix_bytes = path.bytes().zip(previous.bytes()).take_while(|(a, b)| a == b).count();
        previous = path;
        folder_count += path.bytes().skip(common_prefix_bytes).filter(|byte| *byte == b'/').count();
        if folder_count > TREE_ENTRIES_MAX {
            return Err(FileFault::new(
                FailureCode::BadManifest,
                format!("the files are in more than {TREE_ENTRIES_MAX} folders, which is the limit"),
                "put them into an archive",
            ));
        }
        check_path(path).map_err(|why| {
            let detail = format!("the path {:?} {why}", excerpt(path));
            FileFault::new(FailureCode::UnsafePath, detail, "use a path inside the task's folder, such as `data/a.csv`")
        })?;
        match kind {
            EntryKind::Link { target } if resolve_link(path, target).is_none() => {
                let detail = format!("the link `{path}` to {:?} may lead out of the task's folder", excerpt(target));
                return Err(FileFault::new(
                    FailureCode::UnsafePath,
                    detail,
                    "use a relative target with `..` only at its start",
                ));
            }
            EntryKind::File { digest, stored, .. } if stored.bytes == 0 && *digest != Digest::of(&[]) => {
                let detail = format!("`{path}` has 0 bytes, but not the digest of an empty file");
                return Err(FileFault::new(FailureCode::BadManifest, detail, "correct its `bytes` or its `digest`"));
            }
            _ => {}
        }
    }
    let detail = match collision(items, |item| entry(item).path()).map(|(a, b)| (entry(a).path(), entry(b).path())) {
        None => return Ok(()),
        Some((a, b)) if a == b => format!("two files have the path `{a}`"),
        Some((a, b)) => format!("`{a}` is a file or a link, but `{b}` needs it to be a folder"),
    };
    Err(FileFault::new(FailureCode::PathCollision, detail, "give each file its own path"))
}

/// Combines what tasks have changed in their copies of a working directory. Each entry comes with its task's number.
///
/// A path that is identical in all tasks that have it appears once. Otherwise each task's version goes into a folder
/// named after that task's number.
pub fn merge_changes(mut changes: Vec<(u32, TreeEntry)>) -> Vec<TreeEntry> {
    changes.sort_by(|(_, a), (_, b)| a.path.cmp(&b.path));
    let mut merged = Vec::new();
    for versions in changes.chunk_by(|(_, a), (_, b)| a.path == b.path) {
        let (_, first) = &versions[0];
        let digest = tree_digest([first]);
        let are_equal = versions.iter().all(|(_, version)| tree_digest([version]) == digest);
        let must_be_folder = !below(&changes, &first.path, |(_, entry)| entry.path()).is_empty();
        if are_equal && (first.kind == EntryKind::Folder || !must_be_folder) {
            merged.push(first.clone());
            continue;
        }
        for (task, version) in versions {
            merged.push(TreeEntry { path: format!("{task}/{}", version.path), ..version.clone() });
        }
    }
    merged
}

/// Returns the content digest of a tree whose entries are sorted by path. Modification times and packing do not affect
/// it.
///
/// It is the BLAKE3 hash of one line for each entry, with tabs between its path, its type (`file`, `executable`,
/// `folder` or `link`) and its digest or target.
pub fn tree_digest<'e>(entries: impl IntoIterator<Item = &'e TreeEntry>) -> Digest {
    let line = |TreeEntry { path, kind, .. }: &TreeEntry| match kind {
        EntryKind::File { digest, is_executable: false, .. } => format!("{path}\tfile\t{digest}\n"),
        EntryKind::File { digest, .. } => format!("{path}\texecutable\t{digest}\n"),
        EntryKind::Folder => format!("{path}\tfolder\t\n"),
        EntryKind::Link { target } => format!("{path}\tlink\t{target}\n"),
        EntryKind::Placeholder { bytes } => format!("{path}\tplaceholder\t{bytes}\n"),
    };
    Digest::of(entries.into_iter().map(line).collect::<String>().as_bytes())
}
