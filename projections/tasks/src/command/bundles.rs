//! Keeps the files of different tasks apart where they share a blob.
//!
//! A *bundle* is a range of such a blob whose files all go to the same tasks. The job's plan lists each bundle under
//! its own digest, so agents download and verify it like any blob, and no lease gives access to the rest of the larger
//! blob.

use super::{EntryKind, InputFile, Slice};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;

/// How much of a blob is read at a time.
const WINDOW_BYTES: u64 = 1 << 20;

/// Where each bundle is stored, by its digest.
pub(super) type Bundles = BTreeMap<Digest, Slice>;

/// A bundle's range, and the positions of its files.
struct Run {
    range: Slice,
    files: Vec<usize>,
}

/// Where a blob holds files for different tasks, splits it into bundles (ranges with their own digests), and makes
/// `files` refer to those. A task then cannot read other tasks' files. Returns where each bundle is stored.
///
/// `named` has every path that the spec's `task_inputs` expand to.
///
/// # Errors
/// Any error from `blobs`.
pub(super) fn split(files: &mut [InputFile], named: &BTreeSet<String>, blobs: &dyn Blobs) -> Result<Bundles, Fault> {
    let mut runs = find_runs(files, named);
    runs.sort_by_key(|run| (run.range.digest, run.range.offset));
    let mut bundles = Bundles::new();
    let mut window = Window::default();
    for Run { range, files: members } in runs {
        blobs.ensure_wanted()?;
        if range.bytes == blobs.bytes(&range.digest)? {
            continue;
        }
        // Even a single file is hashed. With a false digest, its task would get another blob from the agent's cache.
        let digest = window.hash(range, blobs)?;
        bundles.insert(digest, range);
        for member in members {
            if let EntryKind::File { stored, .. } = &mut files[member].entry.kind {
                *stored = Slice { digest, offset: stored.offset - range.offset, bytes: stored.bytes };
            }
        }
    }
    Ok(bundles)
}

/// Returns the ranges that become bundles: groups of adjacent files that go to the same tasks. Only blobs with a file
/// that not every task gets are divided.
fn find_runs(files: &[InputFile], named: &BTreeSet<String>) -> Vec<Run> {
    let unshared = files.iter().filter(|file| !file.is_shared);
    let private_blobs = BTreeSet::from_iter(unshared.filter_map(|file| Some(file.entry.stored()?.digest)));
    let mut groups = BTreeMap::<_, Vec<(usize, Slice)>>::new();
    for (position, file) in files.iter().enumerate() {
        if let Some(stored) = file.entry.stored().filter(|stored| private_blobs.contains(&stored.digest)) {
            groups.entry((stored.digest, selection(file, named))).or_default().push((position, *stored));
        }
    }
    let mut runs = Vec::new();
    for mut group in groups.into_values() {
        group.sort_by_key(|(_, stored)| stored.offset);
        // Files with the same contents share a range.
        for adjacent in group.chunk_by(|(_, a), (_, b)| a == b || a.offset + a.bytes == b.offset) {
            let (_, first) = adjacent[0];
            let (_, last) = adjacent[adjacent.len() - 1];
            let range = Slice { bytes: last.offset + last.bytes - first.offset, ..first };
            runs.push(Run { range, files: adjacent.iter().map(|(position, _)| *position).collect() });
        }
    }
    runs
}

/// Returns the longest path in `named` that is the file's own or that of a folder above it. That path determines which
/// tasks get the file. Returns `None` if all tasks get the file.
fn selection<'f>(file: &'f InputFile, named: &BTreeSet<String>) -> Option<&'f str> {
    if file.is_shared {
        return None;
    }
    let mut path = file.path();
    while !named.contains(path)
        && let Some((folder, _)) = path.rsplit_once('/')
    {
        path = folder;
    }
    Some(path)
}

/// The part of a blob that was read last. Reading each small file by itself would be slow from an object store.
#[derive(Default)]
struct Window {
    range: Slice,
    contents: Vec<u8>,
}

impl Window {
    fn hash(&mut self, Slice { digest, mut offset, bytes }: Slice, blobs: &dyn Blobs) -> Result<Digest, Fault> {
        let end = offset + bytes;
        let mut hasher = blake3::Hasher::new();
        while offset < end {
            let start = offset - offset % WINDOW_BYTES;
            if (self.range.digest, self.range.offset) != (digest, start) {
                let bytes = WINDOW_BYTES.min(blobs.bytes(&digest)?.max(end) - start);
                self.contents.resize(bytes as usize, 0);
                blobs.read(&digest, start, &mut self.contents)?;
                self.range = Slice { digest, offset: start, bytes };
            }
            let part_end = end.min(start + self.range.bytes);
            hasher.update(&self.contents[(offset - start) as usize..(part_end - start) as usize]);
            offset = part_end;
        }
        Ok(Digest(hasher.finalize().into()))
    }
}
