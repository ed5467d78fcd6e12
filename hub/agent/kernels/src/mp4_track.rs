//! Parses the single-track MP4 and MOV files that ffmpeg's encoders write. Never panics on malformed input.

use alloc::vec::Vec;
use forge_adapters::ffmpeg::mp4_reader::{ByteReader, child, children, full};
use forge_adapters::ffmpeg::part_file::Sizes;

const SAMPLES_MAX: u64 = 1 << 31;

/// The single track of an MP4 or MOV file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mp4Track {
    /// The sample entry, minus its `btrt` box because bitrates vary between segments.
    pub entry: Vec<u8>,
    /// Ticks per second for the movie and for the track.
    pub movie_scale: u32,
    pub timescale: u32,
    /// Display size, in 16.16 fixed point.
    pub width: u32,
    pub height: u32,
    /// Edit list as `(duration in movie ticks, media time in track ticks)`. A media time of -1 is an empty edit.
    pub edits: Vec<(u64, i64)>,
    /// Run-length encoded sample durations as `(count, duration)`.
    pub durations: Vec<(u32, u32)>,
    /// Run-length encoded composition offsets as `(count, offset)`.
    pub offsets: Vec<(u32, i32)>,
    /// One-based sync sample numbers, or `None` if every sample is a sync sample.
    pub sync: Option<Vec<u32>>,
    pub sizes: Sizes,
}

impl Mp4Track {
    /// Parses the `moov` box of a file, or that box alone. Returns `None` unless it has exactly one valid track.
    pub fn read(file: &[u8]) -> Option<Mp4Track> {
        let moov = child(file, b"moov")?;
        let mut traks = children(moov).filter(|(name, _)| name == b"trak");
        let (trak, None) = (traks.next()?.1, traks.next()) else { return None };
        let mdia = child(trak, b"mdia")?;
        let stbl = child(child(mdia, b"minf")?, b"stbl")?;
        let sizes = read_sizes(child(stbl, b"stsz")?)?;
        let (width, height) = read_dimensions(child(trak, b"tkhd")?)?;
        let track = Mp4Track {
            entry: read_entry(child(stbl, b"stsd")?)?,
            movie_scale: read_scale(child(moov, b"mvhd")?)?,
            timescale: read_scale(child(mdia, b"mdhd")?)?,
            width,
            height,
            edits: child(trak, b"edts").map_or(Some(Vec::new()), read_edits)?,
            durations: read_pairs(child(stbl, b"stts")?)?,
            offsets: child(stbl, b"ctts")
                .map_or(Some(Vec::new()), read_pairs)?
                .into_iter()
                .map(|(n, o)| (n, o as i32))
                .collect(),
            sync: match child(stbl, b"stss") {
                Some(body) => Some(read_list(body)?),
                None => None,
            },
            sizes,
        };
        let samples = track.sizes.count();
        let timed: u64 = track.durations.iter().map(|d| u64::from(d.0)).sum();
        let shifted: u64 = track.offsets.iter().map(|d| u64::from(d.0)).sum();
        (timed == samples && (shifted == samples || track.offsets.is_empty())).then_some(track)
    }

    /// Returns each sample's composition time in track ticks, in decode order.
    pub fn times(&self) -> Vec<i64> {
        let mut times = Vec::with_capacity(self.sizes.count() as usize);
        let mut at = 0i64;
        for (count, duration) in &self.durations {
            for _ in 0..*count {
                times.push(at);
                at += i64::from(*duration);
            }
        }
        let offsets = self.offsets.iter().flat_map(|(count, offset)| core::iter::repeat_n(*offset, *count as usize));
        times.iter_mut().zip(offsets).for_each(|(time, offset)| *time += i64::from(offset));
        times
    }

    /// Whether the sample at this zero-based index is a sync sample.
    pub fn is_sync(&self, sample: u32) -> bool {
        self.sync.as_ref().is_none_or(|sync| sync.binary_search(&(sample + 1)).is_ok())
    }
}

fn read_scale(body: &[u8]) -> Option<u32> {
    let (version, mut fields) = full(body)?;
    fields.u64_or_u32(version)?;
    fields.u64_or_u32(version)?;
    fields.u32().filter(|scale| *scale > 0)
}

/// Reads the width and height from the end of a `tkhd` box.
fn read_dimensions(body: &[u8]) -> Option<(u32, u32)> {
    let end = body.len().checked_sub(8)?;
    let mut fields = ByteReader(&body[end..]);
    Some((fields.u32()?, fields.u32()?))
}

fn read_edits(edts: &[u8]) -> Option<Vec<(u64, i64)>> {
    let (version, mut fields) = full(child(edts, b"elst")?)?;
    let count = fields.u32()?;
    let mut edits = Vec::new();
    for _ in 0..count {
        let duration = fields.u64_or_u32(version)?;
        let time = if version == 1 { fields.u64()? as i64 } else { i64::from(fields.u32()? as i32) };
        fields.u32()?;
        edits.push((duration, time));
    }
    Some(edits)
}

fn read_list(body: &[u8]) -> Option<Vec<u32>> {
    let (_, mut fields) = full(body)?;
    let count = fields.u32()?;
    (0..count).map(|_| fields.u32()).collect()
}

fn read_pairs(body: &[u8]) -> Option<Vec<(u32, u32)>> {
    let (_, mut fields) = full(body)?;
    let count = fields.u32()?;
    (0..count).map(|_| Some((fields.u32()?, fields.u32()?))).collect()
}

fn read_sizes(body: &[u8]) -> Option<Sizes> {
    let (_, mut fields) = full(body)?;
    let (bytes, count) = (fields.u32()?, fields.u32()?);
    if bytes > 0 {
        return (u64::from(count) <= SAMPLES_MAX).then_some(Sizes::Equal { bytes, count });
    }
    (0..count).map(|_| fields.u32()).collect::<Option<Vec<u32>>>().map(Sizes::Each)
}

/// Size of a visual sample entry up to its child boxes.
const VISUAL_ENTRY: usize = 86;

fn read_entry(stsd: &[u8]) -> Option<Vec<u8>> {
    let (_, mut fields) = full(stsd)?;
    fields.u32().filter(|count| *count == 1)?;
    let whole = fields.0;
    let size = ByteReader(whole).u32()? as usize;
    let entry = whole.get(..size).filter(|entry| entry.len() >= 16)?;
    let mut kept = entry.to_vec();
    let visual = [b"avc1", b"hvc1", b"hev1", b"av01", b"vp09", b"FFV1"].iter().any(|name| entry[4..8] == name[..]);
    if visual && entry.len() >= VISUAL_ENTRY {
        kept.truncate(VISUAL_ENTRY);
        for (name, body) in children(&entry[VISUAL_ENTRY..]).filter(|(name, _)| name != b"btrt") {
            kept.extend_from_slice(&(body.len() as u32 + 8).to_be_bytes());
            kept.extend_from_slice(name);
            kept.extend_from_slice(body);
        }
        let size = (kept.len() as u32).to_be_bytes();
        kept[..4].copy_from_slice(&size);
    }
    Some(kept)
}
