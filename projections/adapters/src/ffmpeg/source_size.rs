//! What the hub can tell about the size of a source video from its header, before an agent has inspected (probed) it.
//!
//! The frame size is only a hint for how much memory to reserve for the probe. If that proves too little, the probe is
//! retried with more.

use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use serde::{Deserialize, Serialize};

/// How many bytes at the start of a Matroska file are searched for its frame size.
pub(super) const HEAD_BYTES: u64 = 64 << 10;
/// Maximum number of boxes that are examined at each level of an MP4 file.
pub(super) const BOXES_MAX: usize = 128;
pub(super) const MATROSKA: [u8; 4] = [0x1a, 0x45, 0xdf, 0xa3];

/// The file size and frame size of a source video, as far as the hub can tell from its header before an agent inspects
/// it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SourceSize {
    pub bytes: u64,
    /// The largest width and height that an MP4, MOV or Matroska header declares, or `None` if no such header was
    /// found.
    pub frame: Option<(u32, u32)>,
}

impl SourceSize {
    /// Reads the header of a source.
    ///
    /// # Errors
    /// Fails if the blob cannot be read.
    pub fn read(input: &Digest, blobs: &dyn Blobs) -> Result<SourceSize, Fault> {
        let bytes = blobs.bytes(input)?;
        let mut front = vec![0; HEAD_BYTES.min(bytes) as usize];
        blobs.read(input, 0, &mut front)?;
        let frame_sizes = if front.starts_with(&MATROSKA) {
            front.windows(8).filter_map(matroska_frame).collect()
        } else {
            mp4_frames(input, bytes, blobs)?
        };
        let frame = frame_sizes.into_iter().max_by_key(|(width, height)| width * height);
        Ok(SourceSize { bytes, frame: frame.filter(|(width, height)| width * height > 0) })
    }
}

/// Returns the number of frames that an MP4, MOV or Matroska header implies, if it does. It is only a hint.
///
/// # Errors
/// Fails if the blob cannot be read.
pub(super) fn frame_count(input: &Digest, blobs: &dyn Blobs) -> Result<Option<u64>, Fault> {
    let bytes = blobs.bytes(input)?;
    let mut front = vec![0; HEAD_BYTES.min(bytes) as usize];
    blobs.read(input, 0, &mut front)?;
    if front.starts_with(&MATROSKA) {
        return Ok(matroska_frame_count(&front));
    }
    let mut count = 0;
    for (_, track) in boxes(input, find_box(input, 0..bytes, "moov", blobs)?, blobs)? {
        // Only a video track has a `vmhd` box, and `stsz` has its number of frames at offset 8.
        if !find_box(input, track.clone(), "mdia/minf/vmhd", blobs)?.is_empty() {
            count = count.max(read_u32(input, find_box(input, track, "mdia/minf/stbl/stsz", blobs)?, 8, blobs)?);
        }
    }
    Ok((count > 0).then_some(count.into()))
}

/// Divides Matroska's `Duration`, which is usually in milliseconds, by the first `DefaultDuration` in nanoseconds.
fn matroska_frame_count(head: &[u8]) -> Option<u64> {
    // Each ID is followed by the size of its value.
    let after = |start: &[u8]| Some(&head[head.windows(start.len()).position(|bytes| bytes == start)? + start.len()..]);
    let duration_ms = f64::from_be_bytes(*after(&[0x44, 0x89, 0x88])?.first_chunk()?);
    let frame_ns = u32::from_be_bytes(*after(&[0x23, 0xe3, 0x83, 0x84])?.first_chunk()?);
    Some((duration_ms * 1e6 / f64::from(frame_ns)) as u64).filter(|count| *count > 0)
}

/// Returns the body of the MP4 box at `path` within `range`, or an empty range if it is missing.
pub(super) fn find_box(input: &Digest, range: Range<u64>, path: &str, blobs: &dyn Blobs) -> Result<Range<u64>, Fault> {
    path.split('/').try_fold(range, |range, name| {
        let found = boxes(input, range, blobs)?.into_iter().find(|(found, _)| found == name.as_bytes());
        Ok(found.map_or(0..0, |(_, body)| body))
    })
}

/// Reads a number at `offset` in the body of an MP4 box, or returns 0 if the box is too short.
pub(super) fn read_u32(input: &Digest, body: Range<u64>, offset: u64, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let mut bytes = [0; 4];
    if body.start + offset + 4 <= body.end {
        blobs.read(input, body.start + offset, &mut bytes)?;
    }
    Ok(u32::from_be_bytes(bytes))
}

/// The type of an MP4 box, and the range of its body in the file.
type Atom = ([u8; 4], Range<u64>);

/// Lists the first boxes in a range of an MP4 or MOV file. The body of a truncated box ends with the range.
///
/// Source: ISO/IEC 14496-12, 4.2.
pub(super) fn boxes(input: &Digest, mut range: Range<u64>, blobs: &dyn Blobs) -> Result<Vec<Atom>, Fault> {
    let mut found = vec![];
    let mut header = [0; 16];
    while found.len() < BOXES_MAX && range.end - range.start >= header.len() as u64 {
        blobs.read(input, range.start, &mut header)?;
        // A header has a 32-bit size and a 4-byte type. A size of 0 means that the box extends to the end, and 1 that a
        // 64-bit size follows the type.
        let fields = u128::from_be_bytes(header);
        let remaining = range.end - range.start;
        let (header_bytes, size) = match (fields >> 96) as u64 {
            0 => (8, remaining),
            1 => (16, remaining.min(fields as u64)),
            size => (8, remaining.min(size)),
        };
        if size < header_bytes {
            break;
        }
        let box_type = ((fields >> 64) as u32).to_be_bytes();
        found.push((box_type, range.start + header_bytes..range.start + size));
        range.start += size;
    }
    Ok(found)
}

/// Reads the frame size from each track header of an MP4 or MOV file.
fn mp4_frames(input: &Digest, bytes: u64, blobs: &dyn Blobs) -> Result<Vec<(u32, u32)>, Fault> {
    let boxes_named = |range, name: &'static [u8; 4]| {
        let all = boxes(input, range, blobs)?;
        Ok::<_, Fault>(all.into_iter().filter(move |(found, _)| found == name).map(|(_, body)| body))
    };
    let mut frame_sizes = vec![];
    let Some(moov) = boxes_named(0..bytes, b"moov")?.next() else { return Ok(frame_sizes) };
    for trak in boxes_named(moov, b"trak")? {
        if let Some(tkhd) = boxes_named(trak, b"tkhd")?.find(|body| body.end - body.start >= 8) {
            // The `tkhd` box ends with the width and the height in 16.16 fixed point.
            let mut size = [0; 8];
            blobs.read(input, tkhd.end - 8, &mut size)?;
            let width = u16::from_be_bytes([size[0], size[1]]);
            let height = u16::from_be_bytes([size[4], size[5]]);
            frame_sizes.push((width.into(), height.into()));
        }
    }
    Ok(frame_sizes)
}

/// Returns the frame size if `bytes` starts with Matroska's `PixelWidth` element followed by its `PixelHeight` element,
/// each with a value of one or two bytes.
pub(super) fn matroska_frame(bytes: &[u8]) -> Option<(u32, u32)> {
    fn side(bytes: &[u8], id: u8) -> Option<(u32, &[u8])> {
        // After the element's ID, 0x81 or 0x82 announces a value of one or two bytes.
        match bytes.strip_prefix(&[id])? {
            [0x81, side, rest @ ..] => Some(((*side).into(), rest)),
            [0x82, high, low, rest @ ..] => Some((u16::from_be_bytes([*high, *low]).into(), rest)),
            _ => None,
        }
    }
    const PIXEL_WIDTH: u8 = 0xb0;
    const PIXEL_HEIGHT: u8 = 0xba;

    let (width, rest) = side(bytes, PIXEL_WIDTH)?;
    let (height, _) = side(rest, PIXEL_HEIGHT)?;
    Some((width, height))
}
