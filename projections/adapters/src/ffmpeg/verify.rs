//! Checks that the hub makes without a codec. They are exact: no honest result fails.

use super::mp4_layout::{Layout, layout_of_parts};
use super::mp4_reader::VideoPresence;
use super::parts::{AudioHeader, VideoHeader, read_header};
use super::plan::{PartKind, cell_range, part_kind};
use super::source_index::{INDEX_BYTES_MAX, SourceIndex};
use super::spec::Spec;
use super::stages::{
    AudioResult, BlobRef, ExpectedOutput, ExpectedWithSubtitles, PlanBody, ProbeResult, ProbeResultWithSubtitles,
    Stage, SubtitlePlan, VideoResult,
};
use super::subtitles::{SUBTITLE_TRACKS_MAX, SubtitleHeader, SubtitleResult, SubtitleTrack};
use super::{codec::Container, parts};
use crate::encoding;
use alloc::vec::Vec;
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{Blobs, Fault, SpecFault};

/// The result cannot be decoded.
pub const CHECK_FORM: u32 = 1 << 0;
/// The number of frames differs from the plan.
pub const CHECK_FRAMES: u32 = 1 << 1;
/// The output differs from what its parts give.
pub const CHECK_OUTPUT: u32 = 1 << 2;
/// The source index is invalid or differs from the result.
pub const CHECK_INDEX: u32 = 1 << 3;
/// A part is invalid: frames, samples or lengths are inconsistent.
pub const CHECK_PART: u32 = 1 << 4;

/// Units: bytes.
const WINDOW: u64 = 1 << 20;

/// First bytes of playlists, which refer to other files.
const PLAYLISTS: [&[u8]; 4] = [b"#EXTM3U", b"ffconcat", b"<?xml", b"<MPD"];
/// First bytes of still images.
const IMAGES: [&[u8]; 2] = [b"\x89PNG", b"\xff\xd8\xff"];
/// Number of bytes read to recognise a format.
const PEEK_BYTES: usize = 16;
/// The probe examines larger `moov` boxes. Units: bytes.
const MOOV_BYTES_MAX: u64 = 64 << 20;
/// Most top-level boxes examined.
const BOXES_MAX: usize = 100_000;

/// Rejects inputs that are recognisably not a complete video, without a demuxer.
pub fn check_input(input: &Digest, blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
    let (code, detail, fix) = match find_fault(input, blobs) {
        Ok(None) => return Ok(()),
        Ok(Some((code, detail))) => (code, detail.into(), "upload a whole video: mp4, mov, mkv, ts, avi, …"),
        Err(fault) => (fault.code, fault.detail, "upload the file first"),
    };
    Err(Vec::from([SpecFault { pointer: "/spec/input".into(), code, detail, fix: Some(fix.into()) }]))
}

/// Code and detail of the first problem.
fn find_fault(input: &Digest, blobs: &dyn Blobs) -> Result<Option<(&'static str, &'static str)>, Fault> {
    let bytes = blobs.bytes(input)?;
    if bytes < PEEK_BYTES as u64 {
        return Ok(Some(("input-unreadable", "so few bytes are no video")));
    }
    let mut front = [0; PEEK_BYTES];
    blobs.read(input, 0, &mut front)?;
    if PLAYLISTS.iter().any(|text| front.starts_with(text)) {
        return Ok(Some(("input-is-a-playlist", "this file names other files, which are not read")));
    }
    if IMAGES.iter().any(|text| front.starts_with(text)) {
        return Ok(Some(("format-not-taken", "this file is one picture, not a video")));
    }
    if front.starts_with(b"GIF8") {
        let detail = "this file is a GIF, one picture or many, which is not read here: make it an mp4 with ffmpeg";
        return Ok(Some(("format-not-taken", detail)));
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
            return Ok(Some(("input-truncated", "a box of this mp4 or mov file ends behind the end of the file")));
        }
        if &front[4..8] == b"moov" {
            moov = Some((at, size));
        }
        at += size;
    }
    let Some((first, size)) = moov else {
        let detail = "this mp4 or mov file has no `moov` box: it was cut short, or never finished";
        return Ok(Some(("input-unreadable", detail)));
    };
    if size > MOOV_BYTES_MAX {
        return Ok(None);
    }
    let mut moov = alloc::vec![0; size as usize];
    blobs.read(input, first, &mut moov)?;
    Ok(match VideoPresence::of(&moov) {
        VideoPresence::NoTrack => Some(("no-video", "no track of this mp4 or mov file is a video")),
        VideoPresence::NoSample if !fragments => {
            Some(("no-frames", "the video of this mp4 or mov file has no pictures"))
        }
        _ => None,
    })
}

fn bit(broken: bool, bit: u32) -> u32 {
    if broken { bit } else { 0 }
}

/// Decodes a probe's result. Subtitle tracks are listed only if the job copies them.
pub fn decode_probe_result(spec: &Spec, result: &[u8]) -> Option<(ProbeResult, Vec<SubtitleTrack>)> {
    if spec.copies_subtitles() {
        encoding::decode::<ProbeResultWithSubtitles>(result).map(|all| (all.probed, all.subtitles))
    } else {
        encoding::decode::<ProbeResult>(result).map(|probed| (probed, Vec::new()))
    }
}

/// Checks that need no blobs.
pub fn check_result(spec: &Spec, PlanBody { stage, subtitles }: &PlanBody, shard: ShardIndex, result: &[u8]) -> u32 {
    match stage {
        Stage::Probe => {
            let form = |(probed, subtitles): (ProbeResult, Vec<SubtitleTrack>)| {
                probed.frame_count > 0
                    && subtitles.len() <= SUBTITLE_TRACKS_MAX
                    && subtitles.iter().all(SubtitleTrack::is_valid)
            };
            bit(!decode_probe_result(spec, result).is_some_and(form), CHECK_FORM)
        }
        Stage::Parts { audio_tracks, cells, cells_per_shard, .. } => {
            match part_kind(shard, audio_tracks.len(), subtitles.tracks().len()) {
                PartKind::Audio(track) => {
                    let codec = audio_tracks[track].audio.codec;
                    let form = |h: AudioResult| h.sample_count > 0 && h.md5.is_some() == keeps_samples(codec);
                    bit(!encoding::decode::<AudioResult>(result).is_some_and(form), CHECK_FORM)
                }
                PartKind::Subtitles(_) => bit(encoding::decode::<SubtitleResult>(result).is_none(), CHECK_FORM),
                PartKind::Video(group) => {
                    let (from, to) = cell_range(group, cells.len(), *cells_per_shard);
                    let Some(video) = encoding::decode::<VideoResult>(result) else { return CHECK_FORM };
                    bit(video.frame_count != cells[from..to].iter().sum::<u32>(), CHECK_FRAMES)
                }
            }
        }
        Stage::Mux { .. } => {
            let Some(output) = encoding::decode::<BlobRef>(result) else { return CHECK_FORM };
            bit(output.bytes == 0 || spec.container != Container::Mkv && output.bytes < 64, CHECK_OUTPUT)
        }
        Stage::Check { expected, .. } => {
            let matches = match subtitles {
                SubtitlePlan::Expected(subtitles) => encoding::decode::<ExpectedWithSubtitles>(result)
                    .map(|found| found.output == *expected && found.subtitles == *subtitles),
                _ => encoding::decode::<ExpectedOutput>(result).map(|found| found == *expected),
            };
            matches.map_or(CHECK_FORM, |matches| bit(!matches, CHECK_OUTPUT))
        }
    }
}

fn keeps_samples(codec: super::codec::AudioCodec) -> bool {
    codec.lossless() && codec != super::codec::AudioCodec::Copy
}

/// Blobs that a result refers to.
pub fn result_blobs(spec: &Spec, stage: &Stage, result: &[u8]) -> Vec<Digest> {
    let named = match stage {
        Stage::Probe => decode_probe_result(spec, result).map(|(p, _)| p.index.digest),
        Stage::Parts { .. } => {
            // Subtitle results have the encoding of video results: a blob and a count.
            let video = encoding::decode::<VideoResult>(result).map(|p| p.part.digest);
            video.or_else(|| encoding::decode::<AudioResult>(result).map(|h| h.part.digest))
        }
        Stage::Mux { .. } => encoding::decode::<BlobRef>(result).map(|b| b.digest),
        Stage::Check { .. } => None,
    };
    named.into_iter().collect()
}

/// Checks that read blobs.
pub fn check_blobs(
    spec: &Spec,
    PlanBody { stage, subtitles }: &PlanBody,
    shard: ShardIndex,
    result: &[u8],
    blobs: &dyn Blobs,
) -> Result<u32, Fault> {
    match stage {
        Stage::Probe => {
            let (probed, _) = decode_probe_result(spec, result).expect("check_result accepted it");
            check_index(spec, &probed, blobs)
        }
        Stage::Parts { audio_tracks, cells, cells_per_shard, .. } => {
            match part_kind(shard, audio_tracks.len(), subtitles.tracks().len()) {
                PartKind::Audio(_) => {
                    let audio: AudioResult = encoding::decode(result).expect("check_result accepted it");
                    check_audio(&audio, blobs)
                }
                PartKind::Subtitles(track) => {
                    let subtitle: SubtitleResult = encoding::decode(result).expect("check_result accepted it");
                    check_subtitles(&subtitle, &subtitles.tracks()[track], spec.container, blobs)
                }
                PartKind::Video(group) => {
                    let video: VideoResult = encoding::decode(result).expect("check_result accepted it");
                    let (from, to) = cell_range(group, cells.len(), *cells_per_shard);
                    check_video(&video, &cells[from..to], spec.video().lossless(), blobs)
                }
            }
        }
        Stage::Mux { index, video_parts, audio_parts, .. } => {
            let output: BlobRef = encoding::decode(result).expect("check_result accepted it");
            if blobs.bytes(&output.digest)? != output.bytes {
                return Ok(CHECK_OUTPUT);
            }
            if spec.container == Container::Mkv {
                return Ok(0);
            }
            let audio: Vec<BlobRef> = audio_parts.iter().map(|audio| audio.part).collect();
            let subtitles: Vec<BlobRef> = subtitles.non_empty_parts().map(|subtitle| subtitle.part).collect();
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
    let index = SourceIndex::decode(&blobs.whole(&probed.index.digest, INDEX_BYTES_MAX)?);
    // How ffmpeg tolerates damage depends on its build, so an index with warnings must also name the agent class.
    let bound = |f: &SourceIndex| spec.depends_on_encoder() || !f.info.warnings.is_empty();
    let good = |f: &SourceIndex| f.frame_count() == probed.frame_count && f.agent_class.is_empty() != bound(f);
    // The class is written into JSON without escaping.
    let plain = |f: &SourceIndex| f.agent_class.bytes().all(|b| (b' '..=b'~').contains(&b) && b != b'"' && b != b'\\');
    Ok(bit(!index.is_some_and(|f| good(&f) && plain(&f)), CHECK_INDEX))
}

/// Whether a sample entry is exactly one box.
fn is_entry(entry: &[u8]) -> bool {
    entry.len() >= 16 && entry[..4] == (entry.len() as u32).to_be_bytes()
}

fn check_video(video: &VideoResult, cells: &[u32], lossless: bool, blobs: &dyn Blobs) -> Result<u32, Fault> {
    let Some((header, media)) = read_header::<VideoHeader>(&video.part, blobs)? else { return Ok(CHECK_PART) };
    let is_valid = header.format == parts::FORMAT
        && header.cells.len() == cells.len()
        && header.cells.iter().zip(cells).all(|(cell, frames)| cell.is_valid(*frames, lossless))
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
