//! Computes the byte layout of an MP4 or MOV output file.
//!
//! Timestamps come from the source index, never from an encoder. DTS is PTS minus the maximum reordering delay; an edit
//! list cancels that delay and applies the start offset.
//!
//! Source: ISO/IEC 14496-12; QuickTime File Format.

use super::codec::Container;
use super::memory;
use super::mp4_writer::BoxWriter;
use super::part_file::{AudioHeader, Sizes, VideoHeader, checked_header, header_length};
use super::source_index::SourceIndex;
use super::stages::BlobRef;
use super::subtitles::{self, SubtitleHeader};
use super::tags::Tags;
use alloc::borrow::Cow;
use alloc::vec::Vec;
use forge_projections::adapter::{Blobs, Fault};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum chunk duration, which sets the interleaving granularity.
const CHUNK_HALF_SECONDS: u64 = 1;

/// A byte range to copy from a part file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Piece {
    /// Index into the concatenated list of video, audio and subtitle parts.
    pub part: usize,
    /// Offset within the part file.
    pub first: u64,
    pub bytes: u64,
}

/// An output file: a generated header followed by ranges copied from part files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    pub header: Vec<u8>,
    pub pieces: Vec<Piece>,
}

impl Layout {
    /// Total file size.
    pub fn bytes(&self) -> u64 {
        self.header.len() as u64 + self.pieces.iter().map(|p| p.bytes).sum::<u64>()
    }
}

/// A part file's header and the offset of its media data.
pub type Placed<T> = (T, u64);

/// A track of the output.
struct OutputTrack<'a> {
    entry: &'a [u8],
    timescale: u32,
    kind: TrackKind,
    start: u64,
    /// Leading media time that is decoded but not presented. Like `start` and `duration`, in track ticks.
    skip: u64,
    duration: u64,
    durations: Vec<(u32, u32)>,
    /// Run-length encoded composition offsets; empty if all are 0.
    offsets: Vec<(u32, u32)>,
    /// One-based sync sample numbers, or `None` if every sample is a sync sample.
    sync: Option<Vec<u32>>,
    sizes: Cow<'a, Sizes>,
    chunks: Vec<Chunk>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TrackKind {
    /// Width and height.
    Video(u32, u32),
    /// Language.
    Audio([u8; 3]),
    /// Video width and height, language, default flag.
    Subtitles(u32, u32, [u8; 3], bool),
}

impl OutputTrack<'_> {
    fn is_subtitles(&self) -> bool {
        matches!(self.kind, TrackKind::Subtitles(..))
    }
}

struct Chunk {
    samples: u32,
    /// DTS of the first sample in track ticks, including the start offset.
    time: u64,
    piece: Piece,
}

/// Appends a sample to the last chunk, or starts a new chunk if that one is full.
fn push_sample(chunks: &mut Vec<Chunk>, starts_chunk: bool, time: u64, timescale: u32, piece: Piece) {
    match chunks.last_mut() {
        Some(chunk) if !starts_chunk && 2 * (time - chunk.time) < CHUNK_HALF_SECONDS * u64::from(timescale) => {
            chunk.samples += 1;
            chunk.piece.bytes += piece.bytes;
        }
        _ => chunks.push(Chunk { samples: 1, time, piece }),
    }
}

/// Reads the headers of the video, audio and subtitle parts and computes the layout.
///
/// # Errors
/// Fails if a part cannot be read or if [`layout`] fails.
pub fn layout_of_parts(
    container: Container,
    index: &SourceIndex,
    [video, audio, subtitles]: [&[BlobRef]; 3],
    blobs: &dyn Blobs,
) -> Result<Layout, Fault> {
    fn headers<T: Serialize + DeserializeOwned>(parts: &[BlobRef], blobs: &dyn Blobs) -> Result<Vec<Placed<T>>, Fault> {
        parts.iter().map(|part| checked_header(part, blobs)).collect()
    }
    let lengths = video.iter().chain(audio).chain(subtitles).map(|part| Ok(header_length(part, blobs)?.unwrap_or(0)));
    let held = memory::headers_bytes(index, lengths.sum::<Result<u64, Fault>>()?);
    blobs.reserve(held, memory::INPUT)?;
    let (video, audio, subtitles) = (headers(video, blobs)?, headers(audio, blobs)?, headers(subtitles, blobs)?);
    blobs.reserve(held + memory::layout_bytes(index, &video, &audio, &subtitles), memory::INPUT)?;
    layout(container, index, &video, &audio, &subtitles)
}

/// Computes the layout from the part headers.
///
/// # Errors
/// `part-unreadable` if the video parts do not contain each indexed frame exactly once, or `time-out-of-range` if a
/// duration overflows its field.
pub fn layout(
    container: Container,
    index: &SourceIndex,
    video_parts: &[Placed<VideoHeader>],
    audio_parts: &[Placed<AudioHeader>],
    subtitles: &[Placed<SubtitleHeader>],
) -> Result<Layout, Fault> {
    let mut tracks = Vec::from([video_track(index, video_parts)?]);
    let languages = index.output_audio.iter().map(|audio| audio.language).chain(core::iter::repeat(*b"und"));
    for (part, (audio, language)) in (video_parts.len()..).zip(audio_parts.iter().zip(languages)) {
        tracks.push(audio_track(part, audio, language));
    }
    for (part, subtitle) in (video_parts.len() + audio_parts.len()..).zip(subtitles) {
        tracks.push(subtitle_track(part, subtitle, (video_parts[0].0.width, video_parts[0].0.height))?);
    }
    let mut order: Vec<(usize, usize)> = Vec::new();
    let mut next: Vec<usize> = tracks.iter().map(|_| 0).collect();
    // Interleave chunks by time, breaking ties by track order.
    while let Some(track) = (0..tracks.len()).filter(|t| next[*t] < tracks[*t].chunks.len()).min_by(|a, b| {
        let at = |t: usize| (u128::from(tracks[t].chunks[next[t]].time), u128::from(tracks[t].timescale));
        let ((ta, sa), (tb, sb)) = (at(*a), at(*b));
        (ta * sb).cmp(&(tb * sa))
    }) {
        order.push((track, next[track]));
        next[track] += 1;
    }
    let pieces: Vec<Piece> = order.iter().map(|(track, chunk)| tracks[*track].chunks[*chunk].piece).collect();
    let media: u64 = pieces.iter().map(|p| p.bytes).sum();
    let tags = &index.tags;
    let header_bytes = header(container, &tracks, &order, 0, media, tags).len() as u64;
    Ok(Layout { header: header(container, &tracks, &order, header_bytes, media, tags), pieces })
}

fn out_of_range() -> Fault {
    Fault::new(
        "time-out-of-range",
        "the gap between two frames or cues exceeds the container's maximum sample duration",
    )
}

fn push_run(runs: &mut Vec<(u32, u32)>, value: u32) {
    match runs.last_mut() {
        Some(run) if run.1 == value && run.0 < u32::MAX => run.0 += 1,
        _ => runs.push((1, value)),
    }
}

fn video_track<'a>(index: &SourceIndex, video_parts: &'a [Placed<VideoHeader>]) -> Result<OutputTrack<'a>, Fault> {
    let samples = || video_parts.iter().flat_map(|(header, _)| &header.segments).flat_map(|c| &c.samples);
    if samples().count() != index.frame_count() as usize {
        return Err(Fault::new("part-unreadable", "the encoded frame count does not match the source"));
    }
    let (num, den) = index.time_base;
    let num = u64::from(num);
    let pts: Vec<u64> = index.pts().into_iter().map(|t| t * num).collect();
    let mut shown = Vec::with_capacity(pts.len());
    let mut first = 0;
    for segment in video_parts.iter().flat_map(|(header, _)| &header.segments) {
        shown.extend(segment.samples.iter().map(|s| pts[first + s.display_index as usize]));
        first += segment.samples.len();
    }
    let delay = pts.iter().zip(&shown).map(|(decoded, shown)| decoded.saturating_sub(*shown)).max().unwrap_or(0);
    let (mut durations, mut offsets) = (Vec::new(), Vec::new());
    for (at, decoded) in pts.iter().enumerate() {
        let next = pts.get(at + 1).copied().unwrap_or(decoded + index.last_duration * num);
        push_run(&mut durations, u32::try_from(next - decoded).map_err(|_| out_of_range())?);
        push_run(&mut offsets, u32::try_from(shown[at] + delay - decoded).map_err(|_| out_of_range())?);
    }
    if delay == 0 {
        offsets.clear();
    }
    let sync = samples().zip(1..).filter(|(s, _)| s.sync).map(|(_, at)| at).collect::<Vec<u32>>();
    let header = &video_parts[0].0;
    Ok(OutputTrack {
        entry: &header.entry,
        timescale: den,
        kind: TrackKind::Video(header.width, header.height),
        start: pts[0],
        skip: delay,
        duration: index.duration() * num,
        durations,
        offsets,
        sync: (sync.len() < pts.len()).then_some(sync),
        sizes: Cow::Owned(Sizes::Each(samples().map(|s| s.bytes).collect())),
        chunks: video_chunks(video_parts, &pts, den),
    })
}

fn video_chunks(video_parts: &[Placed<VideoHeader>], pts: &[u64], timescale: u32) -> Vec<Chunk> {
    let mut chunks: Vec<Chunk> = Vec::new();
    let mut at = 0;
    for (part, (header, media)) in video_parts.iter().enumerate() {
        let mut first = *media;
        for (in_segment, sample) in header.segments.iter().flat_map(|c| c.samples.iter().enumerate()) {
            let bytes = u64::from(sample.bytes);
            // Each segment starts a new chunk, so the file does not depend on how segments were grouped into shards.
            push_sample(&mut chunks, in_segment == 0, pts[at], timescale, Piece { part, first, bytes });
            first += bytes;
            at += 1;
        }
    }
    chunks
}

fn audio_track(part: usize, (header, media): &Placed<AudioHeader>, language: [u8; 3]) -> OutputTrack<'_> {
    let mut chunks: Vec<Chunk> = Vec::new();
    let (mut first, mut time, mut at) = (*media, header.start, 0);
    for (count, duration) in &header.durations {
        for _ in 0..*count {
            let bytes = u64::from(header.sizes.get(at));
            push_sample(&mut chunks, false, time, header.timescale, Piece { part, first, bytes });
            first += bytes;
            time += u64::from(*duration);
            at += 1;
        }
    }
    OutputTrack {
        entry: &header.entry,
        timescale: header.timescale,
        kind: TrackKind::Audio(language),
        start: header.start,
        skip: header.priming,
        duration: header.duration,
        durations: header.durations.clone(),
        offsets: Vec::new(),
        sync: None,
        sizes: Cow::Borrowed(&header.sizes),
        chunks,
    }
}

/// Builds a subtitle track.
///
/// It has no edit list, which would round cue times to the movie timescale. Instead it starts at time 0 and empty
/// samples fill the gaps. One more follows the last cue, because players hold the last sample until the movie ends.
fn subtitle_track<'a>(
    part: usize,
    (header, media): &'a Placed<SubtitleHeader>,
    (width, height): (u32, u32),
) -> Result<OutputTrack<'a>, Fault> {
    let ticks = |ticks: u64| u32::try_from(ticks).map_err(|_| out_of_range());
    let (mut durations, mut sizes, mut chunks) = (Vec::new(), Vec::new(), Vec::new());
    let mut first = *media;
    for (gap, cue) in header.cues_with_gaps() {
        let mut piece = Piece { part, first, bytes: u64::from(cue.bytes) };
        if gap > 0 {
            push_run(&mut durations, ticks(gap)?);
            sizes.push(subtitles::EMPTY_SAMPLE.len() as u32);
            piece.bytes += subtitles::EMPTY_SAMPLE.len() as u64;
        }
        push_run(&mut durations, ticks(cue.end.saturating_sub(cue.start))?);
        sizes.push(cue.bytes);
        first += piece.bytes;
        chunks.push(Chunk { samples: if gap > 0 { 2 } else { 1 }, time: cue.start, piece });
    }
    if let Some(last) = chunks.last_mut() {
        push_run(&mut durations, 1);
        sizes.push(subtitles::EMPTY_SAMPLE.len() as u32);
        last.samples += 1;
        last.piece.bytes += subtitles::EMPTY_SAMPLE.len() as u64;
    }
    Ok(OutputTrack {
        entry: &header.entry,
        timescale: subtitles::TIMESCALE,
        kind: TrackKind::Subtitles(width, height, header.language, header.is_default),
        start: 0,
        skip: 0,
        duration: header.cues.last().map_or(0, |cue| cue.end + 1),
        durations,
        offsets: Vec::new(),
        sync: None,
        sizes: Cow::Owned(Sizes::Each(sizes)),
        chunks,
    })
}

/// Returns a timescale in which every edit list is exact, or the video timescale if that would overflow.
fn movie_scale(tracks: &[OutputTrack<'_>]) -> u32 {
    let gcd = |mut a: u64, mut b: u64| {
        while b > 0 {
            (a, b) = (b, a % b);
        }
        a
    };
    let whole = tracks
        .iter()
        .filter(|t| !t.is_subtitles())
        .map(|t| u64::from(t.timescale))
        .try_fold(1u64, |scale, t| Some(scale / gcd(scale, t) * t).filter(|scale| *scale <= i32::MAX as u64));
    whole.map_or(tracks[0].timescale, |scale| scale as u32)
}

fn rescaled(ticks: u64, from: u32, to: u32) -> u64 {
    let (from, to) = (u128::from(from), u128::from(to));
    ((u128::from(ticks) * to + from / 2) / from) as u64
}

/// Returns a track's start and duration in movie ticks. Subtitle durations round up so that no cue is cut off.
fn span(track: &OutputTrack<'_>, scale: u32) -> (u64, u64) {
    let shown = rescaled(track.duration, track.timescale, scale);
    let cut = track.is_subtitles()
        && u128::from(shown) * u128::from(track.timescale) < u128::from(track.duration) * u128::from(scale);
    (rescaled(track.start, track.timescale, scale), shown + u64::from(cut))
}

const ISO_BRANDS: &[u8] = b"isom\0\0\x02\0isomiso2mp41";
const QT_BRANDS: &[u8] = b"qt  \0\0\x02\0qt  ";

fn header(
    container: Container,
    tracks: &[OutputTrack<'_>],
    order: &[(usize, usize)],
    header_bytes: u64,
    media: u64,
    tags: &Tags,
) -> Vec<u8> {
    let mut chunk_offsets: Vec<Vec<u64>> = tracks.iter().map(|_| Vec::new()).collect();
    let mut at = header_bytes;
    for (track, chunk) in order {
        chunk_offsets[*track].push(at);
        at += tracks[*track].chunks[*chunk].piece.bytes;
    }
    let scale = movie_scale(tracks);
    let duration = tracks.iter().map(|t| span(t, scale)).map(|(start, shown)| start + shown).max().unwrap_or(0);
    let quicktime = container == Container::Mov;
    let mut writer = BoxWriter::default();
    writer.boxed(b"ftyp", |w| {
        w.raw(if quicktime { QT_BRANDS } else { ISO_BRANDS });
    });
    writer.boxed(b"moov", |w| {
        w.full(b"mvhd", 1, 0, |w| {
            w.u64s(&[tags.created_s(); 2])
                .u32s(&[scale])
                .u64s(&[duration])
                .u32s(&[0x1_0000])
                .u16s(&[0x100, 0])
                .u32s(&[0, 0])
                .matrix();
            w.u32s(&[0; 6]).u32s(&[tracks.len() as u32 + 1]);
        });
        for ((id, track), chunk_offsets) in (1..).zip(tracks).zip(&chunk_offsets) {
            w.boxed(b"trak", |w| write_track(w, id, track, chunk_offsets, scale, quicktime));
        }
        tags.write(w, container);
    });
    writer.u32s(&[1]).raw(b"mdat").u64s(&[media + 16]);
    writer.0
}

fn write_track(
    w: &mut BoxWriter,
    id: u32,
    track: &OutputTrack<'_>,
    chunk_offsets: &[u64],
    scale: u32,
    quicktime: bool,
) {
    let (start, shown) = span(track, scale);
    // Players present one track per alternate group.
    let (group, volume, (width, height), flags) = match track.kind {
        TrackKind::Video(width, height) => (0, 0, (width, height), 3),
        TrackKind::Audio(_) => (1, 0x100, (0, 0), 3),
        // Flags: track_in_movie, plus track_enabled for the default track.
        TrackKind::Subtitles(width, height, _, shown) => (2, 0, (width, height), 2 | u32::from(shown)),
    };
    w.full(b"tkhd", 1, flags, |w| {
        w.u64s(&[0, 0]).u32s(&[id, 0]).u64s(&[start + shown]).u32s(&[0, 0]).u16s(&[0, group]);
        w.u16s(&[volume, 0]).matrix().u32s(&[width, height]);
    });
    if !track.is_subtitles() {
        w.boxed(b"edts", |w| {
            w.full(b"elst", 1, 0, |w| {
                w.u32s(&[if start > 0 { 2 } else { 1 }]);
                if start > 0 {
                    w.u64s(&[start, u64::MAX]).u32s(&[0x1_0000]);
                }
                w.u64s(&[shown, track.skip]).u32s(&[0x1_0000]);
            });
        });
    }
    w.boxed(b"mdia", |w| {
        let media: u64 = track.durations.iter().map(|(n, d)| u64::from(*n) * u64::from(*d)).sum();
        w.full(b"mdhd", 1, 0, |w| {
            let language = match track.kind {
                TrackKind::Subtitles(_, _, language, _) | TrackKind::Audio(language) => language,
                TrackKind::Video(..) => *b"und",
            };
            // Five bits per letter.
            let language = language.iter().fold(0, |packed, letter| packed << 5 | u16::from(letter & 31));
            w.u64s(&[0, 0]).u32s(&[track.timescale]).u64s(&[media]).u16s(&[language, 0]);
        });
        let (kind, name): (&[u8], &[u8]) = match track.kind {
            TrackKind::Video(..) => (b"vide", b"video"),
            TrackKind::Audio(_) => (b"soun", b"sound"),
            TrackKind::Subtitles(..) => (b"sbtl", b"subtitle"),
        };
        write_handler(w, if quicktime { b"mhlr" } else { &[0; 4] }, kind, name, quicktime);
        w.boxed(b"minf", |w| {
            match track.kind {
                TrackKind::Video(..) => w.full(b"vmhd", 0, 1, |w| _ = w.u32s(&[0, 0])),
                TrackKind::Audio(_) => w.full(b"smhd", 0, 0, |w| _ = w.u32s(&[0])),
                // QuickTime's generic media header: graphics mode and balance.
                TrackKind::Subtitles(..) if quicktime => w.boxed(b"gmhd", |w| {
                    w.full(b"gmin", 0, 0, |w| _ = w.u16s(&[0x40, 0x8000, 0x8000, 0x8000, 0, 0]));
                }),
                TrackKind::Subtitles(..) => w.full(b"nmhd", 0, 0, |_| {}),
            };
            if quicktime {
                write_handler(w, b"dhlr", b"url ", b"data", true);
            }
            w.boxed(b"dinf", |w| {
                w.full(b"dref", 0, 0, |w| {
                    w.u32s(&[1]).full(b"url ", 0, 1, |_| {});
                });
            });
            w.boxed(b"stbl", |w| write_tables(w, track, chunk_offsets));
        });
    });
}

fn write_handler(w: &mut BoxWriter, class: &[u8; 4], kind: &[u8], name: &[u8], quicktime: bool) {
    w.full(b"hdlr", 0, 0, |w| {
        w.raw(class).raw(kind).u32s(&[0, 0, 0]);
        // QuickTime uses Pascal strings; ISO uses null-terminated strings.
        if quicktime {
            w.raw(&[name.len() as u8]).raw(name);
        } else {
            w.raw(name).raw(&[0]);
        }
    });
}

fn write_pairs(w: &mut BoxWriter, pairs: &[(u32, u32)]) {
    w.u32s(&[pairs.len() as u32]);
    pairs.iter().for_each(|(a, b)| _ = w.u32s(&[*a, *b]));
}

fn write_tables(w: &mut BoxWriter, track: &OutputTrack<'_>, chunk_offsets: &[u64]) {
    w.full(b"stsd", 0, 0, |w| _ = w.u32s(&[1]).raw(track.entry));
    w.full(b"stts", 0, 0, |w| write_pairs(w, &track.durations));
    if !track.offsets.is_empty() {
        w.full(b"ctts", 0, 0, |w| write_pairs(w, &track.offsets));
    }
    if let Some(sync) = &track.sync {
        w.full(b"stss", 0, 0, |w| _ = w.u32s(&[sync.len() as u32]).u32s(sync));
    }
    w.full(b"stsc", 0, 0, |w| {
        let mut steps: Vec<(u32, u32)> = Vec::new();
        for (at, chunk) in (1..).zip(&track.chunks) {
            if steps.last().is_none_or(|step| step.1 != chunk.samples) {
                steps.push((at, chunk.samples));
            }
        }
        w.u32s(&[steps.len() as u32]);
        steps.iter().for_each(|(at, samples)| _ = w.u32s(&[*at, *samples, 1]));
    });
    w.full(b"stsz", 0, 0, |w| match &*track.sizes {
        Sizes::Equal { bytes, count } => _ = w.u32s(&[*bytes, *count]),
        Sizes::Each(sizes) => _ = w.u32s(&[0, sizes.len() as u32]).u32s(sizes),
    });
    w.full(b"co64", 0, 0, |w| _ = w.u32s(&[chunk_offsets.len() as u32]).u64s(chunk_offsets));
}
