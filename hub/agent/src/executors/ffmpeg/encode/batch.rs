//! Encodes a *batch* of consecutive segments with one run of ffmpeg.
//!
//! For a segment that takes two seconds, starting ffmpeg and decoding from the previous keyframe add about 10%. A batch
//! pays for those once. Each segment still has its own filters and encoder, so its bytes are the same as without a
//! batch, and the output does not depend on how segments are grouped into shards.
//!
//! That holds only for an intact source, because the way in which a decoder conceals damage depends on where it has
//! started. After any irregularity the batch is discarded, and its segments are encoded one by one.

use super::super::index::Access;
use super::super::packets::Written;
use super::super::rate::Rate;
use super::super::tool::{self, CORRUPT_FRAME, DECODING_ERRORS};
use super::{Attempt, Encoder, SEGMENT, Work};
use crate::attempt::AgentHost;
use forge_adapters::ffmpeg::stages::EncodedSegment;
use forge_kernels::host::Stop;

/// Encodes and uploads the segments of `works`. Returns `None` if they have to be encoded one by one.
///
/// # Errors
/// See [`tool::ffmpeg`] and [`tool::upload`].
pub(super) fn encode(
    encoder: &Encoder<'_>,
    works: &[Work<'_>],
    rate: Rate<'_>,
    host: &mut dyn AgentHost,
) -> Result<Option<Vec<EncodedSegment>>, Stop> {
    let [first, .., last] = works else { return Ok(None) };
    let index = &encoder.source.index;
    let are_consecutive = works.windows(2).all(|pair| pair[0].frames.end == pair[1].frames.start);
    let seeks_exactly = index.has_pts && matches!(index.access, Access::Ranges | Access::Seek);
    if !are_consecutive || !seeks_exactly || encoder.source.has_packet_pairs {
        return Ok(None);
    }

    let scratch = first.scratch;
    let download = encoder.download(&(first.frames.start..last.frames.end), &first.input, scratch, host)?;
    let files: Vec<String> = (0..works.len()).map(|number| format!("{SEGMENT}{number}")).collect();
    let mut args = format!("-v warning -nostats -copyts -max_error_rate 1 {}", encoder.input(download.seek_us));
    for (work, file) in works.iter().zip(&files) {
        args += &format!(" {}", encoder.output(&work.frames, rate, file, host));
    }
    // ffmpeg reports the progress of its first output only.
    let ended = tool::ffmpeg(&args, scratch, first.meter.clone(), host)?;
    let is_damaged = tool::is_logged(&DECODING_ERRORS, scratch)? || tool::is_logged(&[CORRUPT_FRAME], scratch)?;

    let mut attempts = Vec::new();
    if ended.is_ok() && !is_damaged {
        for (work, file) in works.iter().zip(&files) {
            // An output that has received no frame may have no list.
            let written = Written::read(file, scratch).unwrap_or_default();
            attempts.extend(complete_attempt(encoder, work, written));
        }
    }
    if attempts.len() < works.len() {
        for file in &files {
            scratch.remove(file);
        }
        return Ok(None);
    }

    let mut encoded = Vec::new();
    for ((work, file), attempt) in works.iter().zip(&files).zip(attempts) {
        scratch.rename(file, SEGMENT)?;
        encoded.push(encoder.upload(work, attempt, host)?);
    }
    Ok(Some(encoded))
}

/// Describes what ffmpeg has `written` for a segment, or returns `None` unless it has exactly the segment's frames.
fn complete_attempt(encoder: &Encoder<'_>, work: &Work<'_>, mut written: Written) -> Option<Attempt> {
    let offset = encoder.output_time(work.frames.start);
    for time in &mut written.times {
        *time += offset;
    }
    let expected = work.frames.clone().map(|frame| encoder.output_time(frame));
    if expected.eq(written.times.iter().copied()) { Some(Attempt { written, ..Attempt::default() }) } else { None }
}
