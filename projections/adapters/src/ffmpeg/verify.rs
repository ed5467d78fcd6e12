//! Checks a job's input video and the results that agents return. These checks decode no media, so only a spot check
//! can tell whether a file holds the right frames.

use super::codec::Container;
use super::container::holds_video;
use super::outline::{FRAMES_MAX, FrameFormat, Outline};
use super::rate_control::TrialSizes;
use super::source_size::{BOXES_MAX, boxes};
use super::stages::{
    BlobRef, Clip, EncodedSegment, FINISHED, INDEX_BYTES_MAX, MuxResult, OUTPUT_BYTES_MAX, ProbeReport, Segment, Stage,
    group,
};
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, SpecFault};
use forge_event::{Digest, FailureCode, ShardIndex};
use forge_spec::encoding::decode;

/// Failed check: the result cannot be decoded.
pub const CHECK_FORM: u32 = 1 << 0;
/// Failed check: the number of video segments or frames contradicts the plan.
pub const CHECK_FRAMES: u32 = 1 << 1;
/// Failed check: a file's size differs from what the result states, or the output is too small to contain its segments.
pub const CHECK_SIZE: u32 = 1 << 2;
/// Failed check: the agent's description of the source video is invalid, or does not fit the size of its packet index.
pub const CHECK_OUTLINE: u32 = 1 << 3;
/// Failed check: a file is not a complete video in the job's container format, with the planned frame size and number
/// of frames.
pub const CHECK_CONTAINER: u32 = 1 << 4;

/// Magic bytes of playlists and manifests.
const PLAYLISTS: [&[u8]; 4] = [b"#EXTM3U", b"ffconcat", b"<?xml", b"<MPD"];
/// Number of bytes needed to identify a format.
const PEEK_BYTES: usize = 16;
/// Upper bound on the headers of a segment's file, which the output does not repeat.
const SEGMENT_HEADER_BYTES: u64 = 16 << 10;

/// Rejects inputs that ffmpeg is certain to reject, without running a demuxer.
///
/// # Errors
/// If the input cannot be read, or is recognizably not a complete video file.
pub fn check_input(input: &Digest, blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
    let (code, detail, fix) = match find_fault(input, blobs) {
        Ok(None) => return Ok(()),
        Ok(Some((code, detail))) => {
            (code, detail.into(), "upload a complete video file, such as MP4, MOV, Matroska, MPEG-TS or AVI")
        }
        Err(fault) => (fault.code, fault.detail, "upload the file first"),
    };
    Err(Vec::from([SpecFault { pointer: "/spec/input".into(), code, detail, fix: Some(fix.into()) }]))
}

/// Returns the code and message of the first problem found.
fn find_fault(input: &Digest, blobs: &dyn Blobs) -> Result<Option<(FailureCode, &'static str)>, Fault> {
    let bytes = blobs.bytes(input)?;
    if bytes < PEEK_BYTES as u64 {
        return Ok(Some((FailureCode::InputUnreadable, "input is too short to be a video file")));
    }
    let mut front = [0; PEEK_BYTES];
    blobs.read(input, 0, &mut front)?;
    if PLAYLISTS.iter().any(|text| front.starts_with(text)) {
        return Ok(Some((FailureCode::InputIsAPlaylist, "input is a playlist or manifest, not a video file")));
    }
    if &front[4..8] == b"ftyp" {
        let boxes = boxes(input, 0..bytes, blobs)?;
        // A complete MP4 file has a `moov` box, and AVIF and HEIF images have a `meta` box instead. If the list was cut
        // off at `BOXES_MAX`, either may still follow.
        if boxes.len() < BOXES_MAX && !boxes.iter().any(|(name, _)| [b"moov", b"meta"].contains(&name)) {
            let detail = "`moov` atom not found; the file may be truncated or the recording unfinished";
            return Ok(Some((FailureCode::InputUnreadable, detail)));
        }
    }
    Ok(None)
}

fn bit_if(broken: bool, bit: u32) -> u32 {
    if broken { bit } else { 0 }
}

/// Runs the checks that need no blobs, and returns a bit mask of those that failed.
pub fn check_result(stage: &Stage, shard: ShardIndex, result: &[u8]) -> u32 {
    match stage {
        Stage::Probe(_) => {
            let Some(report) = decode::<ProbeReport>(result) else { return CHECK_FORM };
            let Some(Clip { muxed, video_bytes }) = report.clip else { return 0 };
            bit_if(muxed.first_pts > muxed.last_pts, CHECK_FRAMES)
                | bit_if(muxed.output.bytes <= video_bytes, CHECK_SIZE)
        }
        Stage::Finish { .. } => bit_if(result != FINISHED.as_slice(), CHECK_FORM),
        Stage::Encode { segments, group_len, .. } => {
            let Some(encoded) = decode::<Vec<EncodedSegment>>(result) else { return CHECK_FORM };
            let planned = group(segments, *group_len, shard);
            let adds_up = |(segment, planned): (&EncodedSegment, &Segment)| {
                let frames = segment.file.map_or(0, |file| i64::from(file.frame_count));
                // Encoded and lost frames together must account for the planned count, which counts packets. The factor
                // 2 allows for interlaced video, in which each of a frame's two fields may be a packet.
                let accounted = 2 * frames + 1 + 2 * i64::from(segment.frames_lost);
                (frames > 0) == segment.file.is_some()
                    && frames <= 4 * FRAMES_MAX as i64
                    && accounted >= i64::from(planned.frame_count)
            };
            let is_too_large = encoded.iter().filter_map(|s| s.file).any(|file| file.blob.bytes > OUTPUT_BYTES_MAX);
            bit_if(encoded.len() != planned.len() || !encoded.iter().zip(planned).all(adds_up), CHECK_FRAMES)
                | bit_if(is_too_large, CHECK_SIZE)
        }
        Stage::Analyse { segments, group_len, .. } => {
            let count = decode::<Vec<TrialSizes>>(result).map(|trials| trials.len());
            bit_if(count != Some(group(segments, *group_len, shard).len()), CHECK_FORM)
        }
        Stage::Mux { files, .. } => {
            let Some(muxed) = decode::<MuxResult>(result) else { return CHECK_FORM };
            // Joining only copies the video, so the output cannot be much smaller than the segments' contents.
            let media_bytes: u64 = files.iter().map(|file| file.blob.bytes.saturating_sub(SEGMENT_HEADER_BYTES)).sum();
            bit_if(muxed.first_pts > muxed.last_pts, CHECK_FRAMES)
                | bit_if(muxed.output.bytes <= media_bytes / 2, CHECK_SIZE)
        }
    }
}

/// Returns the media files that a result of a stage after the first refers to, each with its number of frames.
fn files(stage: &Stage, result: &[u8]) -> Vec<(BlobRef, u64)> {
    match stage {
        Stage::Probe(_) | Stage::Analyse { .. } | Stage::Finish { .. } => Vec::new(),
        Stage::Encode { .. } => {
            let encoded = decode::<Vec<EncodedSegment>>(result).unwrap_or_default();
            encoded.iter().filter_map(|segment| Some((segment.file?.blob, segment.file?.frame_count.into()))).collect()
        }
        Stage::Mux { files, .. } => {
            let frame_count = files.iter().map(|file| u64::from(file.frame_count)).sum();
            decode::<MuxResult>(result).map(|muxed| (muxed.output, frame_count)).into_iter().collect()
        }
    }
}

fn probe_report(stage: &Stage, result: &[u8]) -> Option<ProbeReport> {
    if matches!(stage, Stage::Probe(_)) { decode(result) } else { None }
}

/// Returns the blobs that a result refers to.
pub fn result_blobs(stage: &Stage, result: &[u8]) -> Vec<Digest> {
    let mut digests: Vec<Digest> = files(stage, result).iter().map(|(file, _)| file.digest).collect();
    if let Some(ProbeReport { probed, clip }) = probe_report(stage, result) {
        digests.extend([probed.outline, probed.index].into_iter().chain(probed.remuxed));
        digests.extend(clip.map(|clip| clip.muxed.output.digest));
    }
    digests.sort_unstable();
    digests.dedup();
    digests
}

/// Runs the checks that need blobs, and returns a bit mask of those that failed.
///
/// # Errors
/// If a blob cannot be read.
pub fn check_blobs(container: Container, stage: &Stage, result: &[u8], blobs: &dyn Blobs) -> Result<u32, Fault> {
    if let Some(ProbeReport { probed, clip }) = probe_report(stage, result) {
        let index_bytes = blobs.bytes(&probed.index)?;
        // The index takes at least one byte per frame.
        let fits_index = |outline: &Outline| (outline.frame_count()..=INDEX_BYTES_MAX).contains(&index_bytes);
        let Some(outline) = Outline::read(&probed.outline, blobs)?.filter(fits_index) else { return Ok(CHECK_OUTLINE) };
        let Some(clip) = clip else { return Ok(0) };
        return check_file(clip.muxed.output, container, &outline.output, outline.frame_count(), blobs);
    }
    let (Stage::Encode { summary, .. } | Stage::Mux { summary, .. }) = stage else { return Ok(0) };
    for (file, frame_count) in files(stage, result) {
        let failed = check_file(file, container, &summary.output, frame_count, blobs)?;
        if failed != 0 {
            return Ok(failed);
        }
    }
    Ok(0)
}

/// Checks that a file has its stated size, and holds `frame_count` frames of this `format`. Returns the bit of the
/// first check that failed, or 0.
fn check_file(
    file: BlobRef,
    container: Container,
    format: &FrameFormat,
    frame_count: u64,
    blobs: &dyn Blobs,
) -> Result<u32, Fault> {
    if blobs.bytes(&file.digest)? != file.bytes {
        return Ok(CHECK_SIZE);
    }
    Ok(bit_if(!holds_video(file, container, (format.width, format.height), frame_count, blobs)?, CHECK_CONTAINER))
}
