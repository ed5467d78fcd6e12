//! Input and result checks that need no codec. They are exact, so an honest result never fails.

use super::memory::{INPUT, READ_FACTOR};
use super::mp4_layout::{Layout, layout_of_parts};
use super::mp4_reader::VideoPresence;
use super::part_file::{AudioHeader, VideoHeader, read_header};
use super::plan::{PartKind, part_kind};
use super::source_index::{INDEX_BYTES_MAX, SourceIndex};
use super::spec::Spec;
use super::stages::{AudioResult, BlobRef, ExpectedOutput, ProbeResult, Stage, VideoResult, with_cues};
use super::subtitles::{SUBTITLE_TRACKS_MAX, SubtitleHeader, SubtitleResult, SubtitleTrack};
use super::{codec::Container, part_file};
use crate::encoding;
use alloc::vec::Vec;
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{Blobs, Fault, SpecFault};

/// The result cannot be decoded.
pub const CHECK_FORM: u32 = 1 << 0;
/// The number of frames differs from the plan.
pub const CHECK_FRAMES: u32 = 1 << 1;
/// The output does not match its part files.
pub const CHECK_OUTPUT: u32 = 1 << 2;
/// The source index is invalid or contradicts the result.
pub const CHECK_INDEX: u32 = 1 << 3;
/// A part file has inconsistent frames, samples or lengths.
pub const CHECK_PART: u32 = 1 << 4;

/// Buffer size for comparing blobs.
const WINDOW: u64 = 1 << 20;

/// Magic bytes of playlists and manifests.
const PLAYLISTS: [&[u8]; 4] = [b"#EXTM3U", b"ffconcat", b"<?xml", b"<MPD"];
/// Magic bytes of still images.
const IMAGES: [&[u8]; 2] = [b"\x89PNG", b"\xff\xd8\xff"];
/// Number of bytes needed to identify a format.
const PEEK_BYTES: usize = 16;
/// Larger `moov` boxes are left to the probe.
const MOOV_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of top-level boxes to scan.
const BOXES_MAX: usize = 100_000;

/// Rejects inputs that are clearly not a complete video file, without running a demuxer.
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
fn find_fault(input: &Digest, blobs: &dyn Blobs) -> Result<Option<(&'static str, &'static str)>, Fault> {
    let bytes = blobs.bytes(input)?;
    if bytes < PEEK_BYTES as u64 {
        return Ok(Some(("input-unreadable", "input is too short to be a video file")));
    }
    let mut front = [0; PEEK_BYTES];
    blobs.read(input, 0, &mut front)?;
    if PLAYLISTS.iter().any(|text| front.starts_with(text)) {
        return Ok(Some(("input-is-a-playlist", "input is a playlist or manifest, not a video file")));
    }
    if IMAGES.iter().any(|text| front.starts_with(text)) {
        return Ok(Some(("unsupported-format", "input is a still image, not a video")));
    }
    if front.starts_with(b"GIF8") {
        let detail = "GIF input is not supported; convert it to MP4 with ffmpeg";
        return Ok(Some(("unsupported-format", detail)));
    }
    if &front[4..8] != b"ftyp" {
        return Ok(None);
    }
    let (mut at, mut moov, mut fragments) = (0, None, false);
    for _ in 0..BOXES_MAX {
        if bytes - at < PEEK_BYTES as u64 {
            break;
        }
        blobs.read(input, at, &mut front)?;
        fragments |= &front[4..8] == b"moof";
        let wide =
            u64::from_be_bytes([front[8], front[9], front[10], front[11], front[12], front[13], front[14], front[15]]);
        let size = match u32::from_be_bytes([front[0], front[1], front[2], front[3]]) {
            0 => bytes - at,
            1 => wide,
            size => u64::from(size),
        };
        if size < 8 || size > bytes - at {
            return Ok(Some(("input-truncated", "input is truncated: an MP4 box extends past the end of the file")));
        }
        if &front[4..8] == b"moov" {
            moov = Some((at, size));
        }
        at += size;
    }
    let Some((first, size)) = moov else {
        let detail = "`moov` atom not found; the file may be truncated or the recording unfinished";
        return Ok(Some(("input-unreadable", detail)));
    };
    if size > MOOV_BYTES_MAX {
        return Ok(None);
    }
    blobs.reserve(size, INPUT)?;
    let mut moov = alloc::vec![0; size as usize];
    blobs.read(input, first, &mut moov)?;
    Ok(match VideoPresence::of(&moov) {
        VideoPresence::NoTrack => Some(("no-video", "input has no video track")),
        VideoPresence::NoSample if !fragments => Some(("no-frames", "the video track has no frames")),
        _ => None,
    })
}

fn bit(broken: bool, bit: u32) -> u32 {
    if broken { bit } else { 0 }
}

/// Runs the checks that need no blobs.
pub fn check_result(spec: &Spec, stage: &Stage, shard: ShardIndex, result: &[u8]) -> u32 {
    match stage {
        Stage::Probe(_) => {
            let tracks_max = if spec.copies_subtitles() { SUBTITLE_TRACKS_MAX } else { 0 };
            let is_valid = |ProbeResult { frame_count, subtitle_tracks, .. }| {
                frame_count > 0
                    && subtitle_tracks.len() <= tracks_max
                    && subtitle_tracks.iter().all(SubtitleTrack::is_valid)
            };
            bit(!encoding::decode(result).is_some_and(is_valid), CHECK_FORM)
        }
        Stage::Encode { audio_tracks, subtitle_tracks, segments, .. } => {
            match part_kind(shard, audio_tracks.len(), subtitle_tracks.len()) {
                PartKind::Audio(track) => {
                    let codec = audio_tracks[track].audio.codec;
                    let form = |h: AudioResult| h.sample_count > 0 && h.md5.is_some() == keeps_samples(codec);
                    bit(!encoding::decode::<AudioResult>(result).is_some_and(form), CHECK_FORM)
                }
                PartKind::Subtitles(_) => bit(encoding::decode::<SubtitleResult>(result).is_none(), CHECK_FORM),
                PartKind::Video(group) => {
                    let Some(video) = encoding::decode::<VideoResult>(result) else { return CHECK_FORM };
                    bit(video.frame_count != segments.group_frames[group], CHECK_FRAMES)
                }
            }
        }
        Stage::Mux { .. } => {
            let Some(output) = encoding::decode::<BlobRef>(result) else { return CHECK_FORM };
            bit(output.bytes == 0 || spec.container != Container::Mkv && output.bytes < 64, CHECK_OUTPUT)
        }
        Stage::Check { expected, .. } => {
            encoding::decode::<ExpectedOutput>(result).map_or(CHECK_FORM, |found| bit(found != *expected, CHECK_OUTPUT))
        }
    }
}

fn keeps_samples(codec: super::codec::AudioCodec) -> bool {
    codec.lossless() && codec != super::codec::AudioCodec::Copy
}

/// Returns the blobs that a result refers to.
pub fn result_blobs(stage: &Stage, result: &[u8]) -> Vec<Digest> {
    let named = match stage {
        Stage::Probe(_) => encoding::decode::<ProbeResult>(result).map(|probed| probed.index.digest),
        Stage::Encode { .. } => {
            // A subtitle result has the same encoding as a video result: a blob and a count.
            let video = encoding::decode::<VideoResult>(result).map(|p| p.part.digest);
            video.or_else(|| encoding::decode::<AudioResult>(result).map(|h| h.part.digest))
        }
        Stage::Mux { .. } => encoding::decode::<BlobRef>(result).map(|b| b.digest),
        Stage::Check { .. } => None,
    };
    named.into_iter().collect()
}

/// Runs the checks that read blobs.
pub fn check_blobs(
    spec: &Spec,
    stage: &Stage,
    shard: ShardIndex,
    result: &[u8],
    blobs: &dyn Blobs,
) -> Result<u32, Fault> {
    match stage {
        Stage::Probe(_) => {
            let probed: ProbeResult = encoding::decode(result).expect("check_result accepted it");
            check_index(spec, &probed, blobs)
        }
        Stage::Encode { audio_tracks, subtitle_tracks, segments, .. } => {
            match part_kind(shard, audio_tracks.len(), subtitle_tracks.len()) {
                PartKind::Audio(_) => {
                    let audio: AudioResult = encoding::decode(result).expect("check_result accepted it");
                    check_audio(&audio, blobs)
                }
                PartKind::Subtitles(track) => {
                    let subtitle: SubtitleResult = encoding::decode(result).expect("check_result accepted it");
                    check_subtitles(&subtitle, &subtitle_tracks[track], spec.container, blobs)
                }
                PartKind::Video(group) => {
                    let video: VideoResult = encoding::decode(result).expect("check_result accepted it");
                    check_video(&video, &segments.rows(group).read(blobs)?, spec.video().lossless(), blobs)
                }
            }
        }
        Stage::Mux { index, video_parts, audio_parts, subtitle_parts, .. } => {
            let output: BlobRef = encoding::decode(result).expect("check_result accepted it");
            if blobs.bytes(&output.digest)? != output.bytes {
                return Ok(CHECK_OUTPUT);
            }
            if spec.container == Container::Mkv {
                return Ok(0);
            }
            let audio: Vec<BlobRef> = audio_parts.iter().map(|audio| audio.part).collect();
            let subtitles: Vec<BlobRef> = with_cues(subtitle_parts).collect();
            let parts = [video_parts.as_slice(), &audio, &subtitles];
            let layout = layout_of_parts(spec.container, &SourceIndex::read(index, blobs)?, parts, blobs)?;
            Ok(bit(!matches_layout(&output, &layout, &parts.concat(), blobs)?, CHECK_OUTPUT))
        }
        Stage::Check { .. } => Ok(0),
    }
}

fn check_index(spec: &Spec, probed: &ProbeResult, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let bytes = blobs.bytes(&probed.index.digest)?;
    if bytes != probed.index.bytes || bytes > INDEX_BYTES_MAX {
        return Ok(CHECK_INDEX);
    }
    blobs.reserve(READ_FACTOR * bytes, INPUT)?;
    let index = SourceIndex::decode(&blobs.whole(&probed.index.digest, INDEX_BYTES_MAX)?);
    // Error concealment varies between ffmpeg builds, so an index with warnings must also pin the agent class.
    let bound = |f: &SourceIndex| spec.depends_on_encoder() || !f.warnings.is_empty();
    let good = |f: &SourceIndex| f.frame_count() == probed.frame_count && f.agent_class.is_empty() != bound(f);
    // The class is shown to users, so restrict it to plain printable ASCII.
    let plain = |f: &SourceIndex| f.agent_class.bytes().all(|b| (b' '..=b'~').contains(&b) && b != b'"' && b != b'\\');
    Ok(bit(!index.is_some_and(|f| good(&f) && plain(&f)), CHECK_INDEX))
}

/// Whether a sample entry is exactly one box.
fn is_entry(entry: &[u8]) -> bool {
    entry.len() >= 16 && entry[..4] == (entry.len() as u32).to_be_bytes()
}

fn check_video(video: &VideoResult, segments: &[u32], lossless: bool, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let Some((header, media)) = read_header::<VideoHeader>(&video.part, blobs)? else { return Ok(CHECK_PART) };
    let is_valid = header.format == part_file::FORMAT
        && header.segments.len() == segments.len()
        && header.segments.iter().zip(segments).all(|(segment, frames)| segment.is_valid(*frames, lossless))
        && is_entry(&header.entry)
        && media + header.media_bytes() == video.part.bytes;
    Ok(bit(!is_valid, CHECK_PART))
}

fn check_audio(audio: &AudioResult, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let Some((header, media)) = read_header::<AudioHeader>(&audio.part, blobs)? else { return Ok(CHECK_PART) };
    let is_valid = header.is_valid() && is_entry(&header.entry) && media + header.sizes.sum() == audio.part.bytes;
    Ok(bit(!is_valid, CHECK_PART))
}

fn check_subtitles(
    result: &SubtitleResult,
    track: &SubtitleTrack,
    container: Container,
    blobs: &dyn Blobs,
) -> Result<u32, Fault> {
    let Some((header, media)) = read_header::<SubtitleHeader>(&result.part, blobs)? else { return Ok(CHECK_PART) };
    let has_media = match container {
        Container::Mkv => (media < result.part.bytes) != header.cues.is_empty(),
        _ => is_entry(&header.entry) && media + header.media_bytes() == result.part.bytes,
    };
    let is_valid = header.is_valid(track, container) && header.cues.len() == result.cue_count as usize && has_media;
    Ok(bit(!is_valid, CHECK_PART))
}

/// Compares the output with its layout byte by byte.
fn matches_layout(output: &BlobRef, layout: &Layout, parts: &[BlobRef], blobs: &dyn Blobs) -> Result<bool, Fault> {
    if layout.bytes() != output.bytes {
        return Ok(false);
    }
    let mut found = alloc::vec![0; layout.header.len()];
    blobs.read(&output.digest, 0, &mut found)?;
    if found != layout.header {
        return Ok(false);
    }
    let mut at = layout.header.len() as u64;
    for piece in &layout.pieces {
        let mut done = 0;
        while done < piece.bytes {
            let length = WINDOW.min(piece.bytes - done) as usize;
            let (mut found, mut expected) = (alloc::vec![0; length], alloc::vec![0; length]);
            blobs.read(&output.digest, at, &mut found)?;
            blobs.read(&parts[piece.part].digest, piece.first + done, &mut expected)?;
            if found != expected {
                return Ok(false);
            }
            done += length as u64;
            at += length as u64;
        }
    }
    Ok(true)
}
