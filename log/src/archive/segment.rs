//! Names and lists segment files.
//!
//! Each segment has a sidecar file (`.note`) that records its digest and position in the log. The sidecar is written
//! only after the segment has been verified, so a segment without one is not trusted until it is verified again.

use super::format::{SegmentReader, digest_of};
use super::{LocalSegments, io_error};
use crate::encoding::{check_format, from_bytes, to_bytes};
use crate::files::Files;
use crate::log::{ReadError, SealedSegment};
use forge_event::codec::{frame, unframe};
use forge_event::{Digest, EventIndex, Head};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// The folder that holds the archive's segments, and the sidecar files with their metadata.
pub const FOLDER: &str = "archive";
const PARTIAL_SUFFIX: &str = ".stub";
const BASE_SUFFIX: &str = ".base";
const SIDECAR_VERSION: u8 = 2;
/// Maximum size of a sidecar, the small file with a segment's metadata.
const SIDECAR_BYTES_MAX: usize = 4096;

/// A segment file and the metadata from its sidecar.
#[derive(Clone, Debug)]
pub struct SegmentFile {
    pub name: String,
    pub sealed: SealedSegment,
}

impl SegmentFile {
    /// Whether the file is the archive's *base*: a snapshot that takes the place of the pruned events.
    pub fn is_base(&self) -> bool {
        self.name.ends_with(BASE_SUFFIX)
    }

    /// Writes the metadata of a verified segment to its sidecar file, which makes the segment visible to [`list`].
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write_sidecar(&self, files: &Arc<dyn Files>) -> io::Result<()> {
        let mut note = files.create(&format!("{}.note", self.name))?;
        note.write(&frame(SIDECAR_VERSION, &to_bytes(&self.sealed)))?;
        note.finish()
    }

    /// Removes the sidecar, then the segment.
    ///
    /// # Errors
    /// If either file cannot be removed.
    pub fn discard(&self, files: &Arc<dyn Files>) -> io::Result<()> {
        files.remove(&format!("{}.note", self.name))?;
        files.remove(&self.name)
    }
}

/// Returns the relative path of the segment that starts at event `first`. Paths sort in log order.
pub fn segment_name(first: EventIndex) -> String {
    format!("{FOLDER}/{:020}.segment", first.0)
}

/// Returns the path of the partial segment ([`LocalSegments::partial`]) that starts at event `first`.
pub fn partial_name(first: EventIndex) -> String {
    format!("{FOLDER}/{:020}{PARTIAL_SUFFIX}", first.0)
}

/// Returns the path of the snapshot that replaces the pruned events up to `last`, which is called the base.
pub fn base_name(last: EventIndex) -> String {
    format!("{FOLDER}/{:020}{BASE_SUFFIX}", last.0)
}

/// Removes the files that `base`, the snapshot at the end of the pruned events, replaces: older segments and earlier
/// such snapshots.
///
/// # Errors
/// If the archive cannot be listed, or a file cannot be removed.
pub fn remove_pruned(files: &Arc<dyn Files>, base: &SegmentFile) -> io::Result<()> {
    for name in files.list(FOLDER)? {
        // A file's name starts with an event index. The base and its sidecar, which shares its name as a prefix, stay.
        let event = name.split('.').next().and_then(|digits| digits.parse::<u64>().ok());
        let path = format!("{FOLDER}/{name}");
        if event.is_some_and(|event| event <= base.sealed.head.events) && !path.starts_with(&base.name) {
            files.remove(&path)?;
        }
    }
    Ok(())
}

/// Lists the segments on disk. Missing or wrongly sized files are marked as damaged, and missing sidecars are rebuilt.
///
/// # Errors
/// `InvalidData` if a segment belongs to a different log, or `Unsupported` if it has a different format version.
pub fn list(files: &Arc<dyn Files>) -> io::Result<LocalSegments> {
    let (recorded, partials) = read_sidecars(files)?;
    let mut local = LocalSegments::default();
    let mut end = Head::default();
    let mut raft_index = 0;
    for segment in recorded {
        // Fill in any preceding segments whose sidecars are missing.
        let SealedSegment { cluster, before, .. } = segment.sealed;
        while end.events < before.events {
            let rebuilt = rebuild_sidecar(files, end, cluster, raft_index);
            let rebuilt = rebuilt.ok().filter(|rebuilt| rebuilt.sealed.head.events <= before.events);
            let file = rebuilt.unwrap_or_else(|| {
                let lost = SegmentFile::lost(end, before, cluster, raft_index);
                local.damaged.insert(lost.sealed.first());
                lost
            });
            end = file.sealed.head;
            local.segments.push(file);
        }
        if before != end {
            let text = format!("{} belongs to a different log: it does not extend the previous segment", segment.name);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        if !has_expected_size(files, &segment)? {
            local.damaged.insert(segment.sealed.first());
        }
        end = segment.sealed.head;
        raft_index = segment.sealed.raft_index;
        local.segments.push(segment);
    }
    for partial in partials.into_iter().filter(|partial| partial.sealed.before == end) {
        // A damaged partial segment is fetched again.
        local.partial = if has_expected_size(files, &partial)? { Some(partial) } else { None };
    }
    Ok(local)
}

/// Returns the complete segments that have a valid sidecar, in log order, and the partial segments that have one.
fn read_sidecars(files: &Arc<dyn Files>) -> io::Result<(Vec<SegmentFile>, Vec<SegmentFile>)> {
    let mut complete = BTreeMap::new();
    let mut partials = Vec::new();
    let mut base = None;
    for name in files.list(FOLDER)? {
        let Some(segment_file_name) = name.strip_suffix(".note") else { continue };
        let path = format!("{FOLDER}/{name}");
        match read_sidecar(files, &path) {
            Ok(sealed) => {
                let file = SegmentFile { name: format!("{FOLDER}/{segment_file_name}"), sealed };
                if segment_file_name.ends_with(PARTIAL_SUFFIX) {
                    partials.push(file);
                } else if file.is_base() {
                    // Names are sorted, so the last base is the newest.
                    base = Some(file);
                } else {
                    complete.insert(sealed.first(), file);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(%error, "moving an archive segment's corrupt metadata file to the quarantine folder");
                files.quarantine(&path)?;
            }
            Err(error) => return Err(error),
        }
    }
    // Remove any files that the base snapshot replaces, in case a crash interrupted the pruning.
    if let Some(base) = base {
        remove_pruned(files, &base)?;
        complete.retain(|first, _| *first > base.sealed.last());
        complete.insert(base.sealed.first(), base);
    }
    Ok((complete.into_values().collect(), partials))
}

/// Whether the segment exists and has its recorded size. A file of the wrong size is quarantined.
fn has_expected_size(files: &Arc<dyn Files>, file: &SegmentFile) -> io::Result<bool> {
    match files.length(&file.name) {
        Ok(length) if length == file.sealed.bytes => Ok(true),
        Ok(length) => {
            tracing::error!(
                file = file.name,
                length,
                expected = file.sealed.bytes,
                "archive segment has the wrong size"
            );
            files.quarantine(&file.name).map(|()| false)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Verifies a segment whose metadata file (its sidecar) is missing, and rebuilds that file. The segment's true Raft
/// index is lost, so the caller passes a lower bound, which at worst makes readers start too early in the Raft log.
fn rebuild_sidecar(
    files: &Arc<dyn Files>,
    before: Head,
    cluster: Digest,
    raft_index: u64,
) -> Result<SegmentFile, ReadError> {
    let name = segment_name(EventIndex(before.events + 1));
    let bytes = files.length(&name).map_err(|error| io_error(&name, error))?;
    let sealed = SealedSegment { cluster, before, head: before, raft_index, digest: Digest::default(), bytes };
    let mut file = SegmentFile { name, sealed };
    let mut reader = SegmentReader::open(files.clone(), &file)?;
    // The segment's end is unknown, so disable that check and read all batches to find it.
    reader.end = None;
    while reader.next()?.is_some() {}
    file.sealed.head = reader.head;
    file.sealed.digest = digest_of(files, &file.name, bytes)?;
    file.write_sidecar(files).map_err(|error| io_error(&file.name, error))?;
    tracing::warn!(file = file.name, "rebuilt the missing metadata file of an archive segment");
    Ok(file)
}

/// Reads a segment's metadata from the sidecar file `name`. Fails with `InvalidData` if it is corrupt.
fn read_sidecar(files: &Arc<dyn Files>, name: &str) -> io::Result<SealedSegment> {
    let bad = |reason: String| io::Error::new(io::ErrorKind::InvalidData, format!("{name} is corrupt: {reason}"));
    let bytes = files.read_at(name, 0, SIDECAR_BYTES_MAX)?;
    let (version, payload, rest) = unframe(&bytes, SIDECAR_BYTES_MAX).map_err(|error| bad(error.to_string()))?;
    check_format(name, version, SIDECAR_VERSION)?;
    if !rest.is_empty() {
        return Err(bad("trailing bytes".into()));
    }
    from_bytes(payload, "a segment sidecar").map_err(|error| bad(error.to_string()))
}
