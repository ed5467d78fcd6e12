//! What the hub can tell about the size of a source before an agent has probed it.
//!
//! The frame size is only a hint for the probe's reservation. A header that understates it fails its own job.

use super::mp4_reader::{ByteReader, child};
use alloc::vec;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};
use serde::{Deserialize, Serialize};

/// How much of a Matroska file, or of each track of an MP4 file, is searched.
const HEAD_BYTES: u64 = 64 << 10;
/// Maximum number of boxes that are examined at each level of an MP4 file.
const BOXES_MAX: usize = 64;
const MATROSKA: [u8; 4] = [0x1a, 0x45, 0xdf, 0xa3];

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SourceSize {
    pub bytes: u64,
    /// The largest width and height that an MP4, MOV or Matroska header declares.
    pub frame: Option<(u32, u32)>,
}

impl SourceSize {
    /// Reads the header of a source.
    ///
    /// # Errors
    /// Fails if the blob cannot be read.
    pub fn read(input: &Digest, blobs: &dyn Blobs) -> Result<SourceSize, Fault> {
        let bytes = blobs.bytes(input)?;
        let head = |first: u64, end: u64| {
            let mut head = vec![0; HEAD_BYTES.min(end - first) as usize];
            blobs.read(input, first, &mut head).map(|()| head)
        };
        let front = head(0, bytes)?;
        let mut frames = vec![];
        if front.starts_with(&MATROSKA) {
            frames.extend(front.windows(8).filter_map(matroska_frame));
        } else if let Some(moov) = boxes(input, (0, bytes), b"moov", blobs)?.first() {
            for trak in boxes(input, *moov, b"trak", blobs)? {
                frames.extend(mp4_frame(&head(trak.0, trak.1)?));
            }
        }
        let frame = frames.into_iter().max_by_key(|(width, height)| width * height);
        Ok(SourceSize { bytes, frame: frame.filter(|(width, height)| width * height > 0) })
    }
}

/// Returns the start and end of the body of each box of one type within a range of a file.
fn boxes(
    input: &Digest,
    (mut at, end): (u64, u64),
    name: &[u8; 4],
    blobs: &dyn Blobs,
) -> Result<Vec<(u64, u64)>, Fault> {
    let (mut found, mut header) = (vec![], [0; 16]);
    for _ in 0..BOXES_MAX {
        if end - at < header.len() as u64 {
            break;
        }
        blobs.read(input, at, &mut header)?;
        let Some((header_bytes, size)) = box_extent(&header, end - at) else { break };
        if &header[4..8] == name {
            found.push((at + header_bytes, at + size));
        }
        at += size;
    }
    Ok(found)
}

/// Returns the size of a box's header and of the whole box, or `None` unless it fits into the `remaining` bytes.
pub fn box_extent(header: &[u8], remaining: u64) -> Option<(u64, u64)> {
    let mut fields = ByteReader(header);
    let (size, _) = (fields.u32()?, fields.u32()?);
    let (header_bytes, size) = match size {
        0 => (8, remaining),
        1 => (16, fields.u64()?),
        size => (8, size.into()),
    };
    (header_bytes..=remaining).contains(&size).then_some((header_bytes, size))
}

/// Reads the frame size from the track header at the start of a `trak` box.
fn mp4_frame(trak: &[u8]) -> Option<(u32, u32)> {
    let tkhd = child(trak, b"tkhd")?;
    let mut fields = ByteReader(tkhd.last_chunk::<8>()?);
    Some((fields.u32()? >> 16, fields.u32()? >> 16))
}

/// Matches a `PixelWidth` element that is followed by a `PixelHeight` element, each of one or two bytes.
fn matroska_frame(bytes: &[u8]) -> Option<(u32, u32)> {
    fn side(bytes: &[u8], id: u8) -> Option<(u32, &[u8])> {
        match bytes.strip_prefix(&[id])? {
            [0x81, side, rest @ ..] => Some(((*side).into(), rest)),
            [0x82, high, low, rest @ ..] => Some((u16::from_be_bytes([*high, *low]).into(), rest)),
            _ => None,
        }
    }
    let (width, rest) = side(bytes, 0xb0)?;
    Some((width, side(rest, 0xba)?.0))
}
