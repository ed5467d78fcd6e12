//! Checks that a file from an agent is a complete video of the right format and size, from its container alone.

use super::codec::Container;
use super::source_size::{self, HEAD_BYTES, MATROSKA, boxes, matroska_frame};
use super::stages::BlobRef;
use alloc::vec;
use forge_contract::adapter::{Blobs, Fault};

const MATROSKA_SEGMENT: [u8; 4] = [0x18, 0x53, 0x80, 0x67];
/// How much of the start of a Matroska file is searched for the video's frame size. It is generous, because subtitle
/// styles and the headers of other tracks can come first.
const MATROSKA_HEAD_BYTES: u64 = 64 * HEAD_BYTES;

/// Returns whether a file has a video track with frames of this width and height. In MP4 and MOV, which count their
/// frames, it also needs `frame_count` of them.
///
/// # Errors
/// If the blob cannot be read.
pub fn holds_video(
    file: BlobRef,
    container: Container,
    size: (u32, u32),
    frame_count: u64,
    blobs: &dyn Blobs,
) -> Result<bool, Fault> {
    if container.is_matroska() {
        let mut head = vec![0; file.bytes.min(MATROSKA_HEAD_BYTES) as usize];
        blobs.read(&file.digest, 0, &mut head)?;
        // The file must be exactly a header element and a segment, and state the frame size near its start.
        let end = element_end(&head, 0, MATROSKA).and_then(|start| element_end(&head, start, MATROSKA_SEGMENT));
        return Ok(end == Some(file.bytes) && head.windows(8).any(|bytes| matroska_frame(bytes) == Some(size)));
    }
    let find_box = |range, path: &str| source_size::find_box(&file.digest, range, path, blobs);
    let read_u32 = |body, offset| source_size::read_u32(&file.digest, body, offset, blobs);
    if find_box(0..file.bytes, "ftyp")?.is_empty() || find_box(0..file.bytes, "mdat")?.is_empty() {
        return Ok(false);
    }
    for (_, track) in boxes(&file.digest, find_box(0..file.bytes, "moov")?, blobs)? {
        // `stsd` has the 16-bit width and height at offset 40, and `stsz` the number of frames at offset 8. Source:
        // ISO/IEC 14496-12, `VisualSampleEntry` and `SampleSizeBox`.
        let tables = find_box(track, "mdia/minf/stbl")?;
        let packed_size = read_u32(find_box(tables.clone(), "stsd")?, 40)?;
        let count = read_u32(find_box(tables, "stsz")?, 8)?;
        if (packed_size >> 16, packed_size & 0xffff) == size && u64::from(count) >= frame_count {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the offset at which the Matroska element at `start` ends, or `None` if that element does not have this ID.
/// Source: RFC 8794, section 4.
fn element_end(head: &[u8], start: u64, id: [u8; 4]) -> Option<u64> {
    let rest = head.get(usize::try_from(start).ok()?..)?.strip_prefix(&id)?;
    // The size is a big-endian integer whose first set bit only marks its width in bytes.
    let width = 8 - rest.first()?.checked_ilog2()?;
    let marked = rest.get(..width as usize)?.iter().fold(0, |size, byte| size << 8 | u64::from(*byte));
    let size = marked ^ (1 << (7 * width));
    Some(start + 4 + u64::from(width) + size)
}
