//! Reads the single-track files that encoders write, and uploads their samples as part files, without loading either
//! into memory.

use crate::runner::Scratch;
use forge_adapters::ffmpeg::part_file::encode_header;
use forge_adapters::ffmpeg::source_size::box_extent;
use forge_adapters::ffmpeg::stages::{BlobRef, OUTPUT_BYTES_MAX};
use forge_kernels::host::{Host, Stop};
use forge_kernels::mp4_track::Mp4Track;
use forge_projections::adapter::Fault;
use serde::Serialize;
use std::ops::Range;

/// Maximum number of top-level boxes to examine. ffmpeg writes four.
const BOXES_MAX: usize = 16;

/// An MP4 or MOV file in the scratch directory.
pub struct EncodedFile {
    pub track: Mp4Track,
    /// The samples in decode order, which are contiguous in a single-track file.
    pub media: Range<u64>,
}

impl EncodedFile {
    /// Reads a file's sample tables, or returns `None` if it is malformed.
    ///
    /// # Errors
    /// See [`Scratch::read_range`].
    pub fn read(name: &str, scratch: &Scratch) -> Result<Option<EncodedFile>, Fault> {
        let (bytes, mut at) = (scratch.bytes(name)?, 0);
        let (mut track, mut media) = (None, 0..0);
        for _ in 0..BOXES_MAX {
            let header = scratch.read_range(name, at..bytes.min(at + 16))?;
            let Some((header_bytes, size)) = box_extent(&header, bytes - at) else { break };
            match &header[4..8] {
                b"moov" => track = Mp4Track::read(&scratch.read_range(name, at..at + size)?),
                b"mdat" => media = at + header_bytes..at + size,
                _ => {}
            }
            at += size;
        }
        // A fragmented file has an empty sample table.
        let track = track.filter(|track| track.sizes.count() == 0 || track.sizes.sum() == media.end - media.start);
        Ok(track.map(|track| EncodedFile { track, media }))
    }
}

/// Checks the size of the output, or of a part of it.
///
/// # Errors
/// Fails with `output-too-large`.
pub fn check_size(bytes: u64) -> Result<(), Stop> {
    if bytes <= OUTPUT_BYTES_MAX {
        return Ok(());
    }
    Err(Stop::failed(
        "output-too-large",
        format!("output size of {bytes} bytes exceeds the limit of {OUTPUT_BYTES_MAX}"),
    ))
}

/// Uploads a part file.
///
/// # Errors
/// Fails if `media` does, or if the host cannot store the blob.
pub fn put_part(
    header: &impl Serialize,
    media: impl Iterator<Item = Result<Vec<u8>, Fault>>,
    host: &dyn Host,
) -> Result<BlobRef, Stop> {
    let (digest, bytes) = host.blobs().put(&mut std::iter::once(Ok(encode_header(header))).chain(media))?;
    Ok(BlobRef { digest, bytes })
}
