//! The encoding of a Python job's items, which are the arguments of its calls: their count, then `count + 1` offsets
//! from the end of this index, and then one pickle for each item. A salt may follow.
//!
//! All numbers are little-endian `u64`s.

use super::fields::ITEMS_MAX;
use super::source::Source;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::ops::Range;
use forge_contract::adapter::Blobs;
use forge_event::FailureCode;
use forge_spec::faults::FileFault;

/// The size of the salt that the hub appends when it moves a pickle from a spec into a blob.
const SALT_BYTES: u64 = 32;
/// The number of offsets that are checked at a time.
const PART_OFFSETS: u64 = 1 << 16;

fn invalid(detail: String) -> FileFault {
    let fix = "write the count, then count + 1 offsets, all as little-endian 64-bit integers, and then the pickles";
    FileFault::new(FailureCode::BadItems, detail, fix)
}

fn index_bytes(count: u32) -> u64 {
    8 * (u64::from(count) + 2)
}

/// Returns the number of items, once it is known that there is room for their index.
pub(super) fn count(items: &Source, blobs: &dyn Blobs) -> Result<u32, FileFault> {
    let size = items.bytes(blobs)?;
    let mut count_bytes = [0; 8];
    if size < 8 {
        return Err(invalid(format!(
            "`items` has {size} bytes, which is too short for the 8-byte count that it must start with"
        )));
    }
    items.read(0, &mut count_bytes, blobs)?;
    match u64::from_le_bytes(count_bytes) {
        0 => Err(FileFault::new(FailureCode::BadItems, "there are no items", "submit at least one")),
        count if count > ITEMS_MAX => {
            let detail = format!("{count} items exceed the limit of {ITEMS_MAX}");
            Err(FileFault::new(FailureCode::TooManyItems, detail, "split the job, or do more work in each call"))
        }
        count if index_bytes(count as u32) > size => {
            Err(invalid(format!("`items` has {size} bytes, which is too short for the offsets of {count} items")))
        }
        count => Ok(count as u32),
    }
}

/// Checks that the offsets divide all bytes after the index among the items, and that none is empty.
pub(super) fn check(items: &Source, blobs: &dyn Blobs) -> Result<u32, FileFault> {
    let count = count(items, blobs)?;
    // The index is the count, the start of each item and the end of the last one, in 8 bytes each.
    let offset_count = u64::from(count) + 1;
    let mut previous_offset = None;
    for first in (0..offset_count).step_by(PART_OFFSETS as usize) {
        let mut part = vec![[0; 8]; (offset_count - first).min(PART_OFFSETS) as usize];
        items.read(8 + 8 * first, part.as_flattened_mut(), blobs)?;
        for (offset_index, offset) in (first..).zip(part.into_iter().map(u64::from_le_bytes)) {
            match previous_offset.replace(offset) {
                None if offset > 0 => return Err(invalid(format!("item 0 starts at offset {offset} instead of 0"))),
                Some(start) if offset <= start => {
                    return Err(invalid(format!(
                        "item {} starts at offset {start}, but ends at {offset}",
                        offset_index - 1
                    )));
                }
                _ => {}
            }
        }
    }
    match (previous_offset.unwrap_or(0), items.bytes(blobs)? - index_bytes(count)) {
        (end, size) if end == size || size.checked_sub(end) == Some(SALT_BYTES) => Ok(count),
        (end, size) => Err(invalid(format!("the last item ends at offset {end}, but {size} bytes follow the index"))),
    }
}

/// Returns where the pickles of a batch are, in a job with `count` items.
pub(super) fn ranges(
    items: &Source,
    batch: Range<u32>,
    count: u32,
    blobs: &dyn Blobs,
) -> Result<Vec<Range<u64>>, FileFault> {
    let outside = || {
        invalid(format!("the batch of calls that starts with item {} lies outside the data in `items`", batch.start))
    };
    if batch.is_empty() {
        return Err(outside());
    }
    let size = items.bytes(blobs)?;
    // The offsets follow the 8-byte count. One extra offset gives the end of the batch's last item.
    let mut offsets = vec![[0; 8]; batch.len() + 1];
    items.read(8 + 8 * u64::from(batch.start), offsets.as_flattened_mut(), blobs)?;
    let position = |offset: [u8; 8]| u64::from_le_bytes(offset).saturating_add(index_bytes(count));
    let mut ranges = Vec::with_capacity(batch.len());
    for [start, end] in offsets.array_windows() {
        let range = position(*start)..position(*end);
        if range.is_empty() || range.end > size {
            return Err(outside());
        }
        ranges.push(range);
    }
    Ok(ranges)
}
