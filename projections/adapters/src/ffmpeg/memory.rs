//! Upper bounds on the memory for reading source indexes and part headers, and for laying out an MP4 or MOV file.

use super::mp4_layout::Placed;
use super::part_file::{AudioHeader, Sizes, VideoHeader};
use super::source_index::SourceIndex;
use super::subtitles::SubtitleHeader;
use forge_projections::adapter::MemoryCause;

pub const INPUT: MemoryCause = MemoryCause { pointer: "/spec/input", fix: "split the video into shorter files" };

/// Memory per encoded byte of an index or a header that is being read: the byte itself, up to eight for what it decodes
/// to, and the timestamps and checksums that are derived from it.
pub const READ_FACTOR: u64 = 10;
/// Memory per encoded byte of a header that has been read. A sample grows from three bytes to twelve.
pub const HELD_FACTOR: u64 = 4;
/// Memory per frame of an index that has been read.
const INDEX_FRAME_BYTES: u64 = 28;
/// A frame's timestamps, and its entries in the sample tables and in their encoding.
const FRAME_BYTES: u64 = 112;
/// An audio sample's size or a run of durations, and its encoding.
const AUDIO_ENTRY_BYTES: u64 = 32;
/// A chunk, its place in the interleaving, and its entries in the chunk tables and in their encoding.
const CHUNK_BYTES: u64 = 256;

/// Returns the memory for an index and for the headers of all parts, which are `header_bytes` long when encoded.
pub fn headers_bytes(index: &SourceIndex, header_bytes: u64) -> u64 {
    INDEX_FRAME_BYTES * u64::from(index.frame_count()) + (HELD_FACTOR + 1) * header_bytes
}

/// Returns the memory for the layout of these parts.
pub fn layout_bytes(
    index: &SourceIndex,
    video: &[Placed<VideoHeader>],
    audio: &[Placed<AudioHeader>],
    subtitles: &[Placed<SubtitleHeader>],
) -> u64 {
    // A chunk ends after half a second or with its segment, and holds at least one sample.
    let chunks = |samples: u64, ticks: u64, timescale: u32| samples.min(2 * (ticks / u64::from(timescale) + 1));
    let (frames, (num, den)) = (u64::from(index.frame_count()), index.time_base);
    let segments: u64 = video.iter().map(|(header, _)| header.segments.len() as u64).sum();
    let video =
        FRAME_BYTES * frames + CHUNK_BYTES * (segments + chunks(frames, index.duration() * u64::from(num), den));
    let audio = audio.iter().map(|(header, _)| {
        let ticks = header.durations.iter().map(|(count, each)| u64::from(*count) * u64::from(*each)).sum();
        let sizes = if matches!(header.sizes, Sizes::Each(_)) { header.sizes.count() } else { 0 };
        AUDIO_ENTRY_BYTES * (sizes + header.durations.len() as u64)
            + CHUNK_BYTES * chunks(header.sizes.count(), ticks, header.timescale)
    });
    let cues: u64 = subtitles.iter().map(|(header, _)| header.cues.len() as u64).sum();
    video + audio.sum::<u64>() + (FRAME_BYTES + CHUNK_BYTES) * cues
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    #[test]
    fn tiny_audio_header_is_charged_for_the_chunks_that_it_declares() {
        let index = SourceIndex { time_base: (1, 25), last_duration: 1, ..SourceIndex::default() };
        let layout = |count: u32, timescale: u32| {
            let (durations, sizes) = (Vec::from([(count, 1)]), Sizes::Equal { bytes: 1, count });
            let header = AudioHeader {
                format: 1,
                entry: Vec::new(),
                timescale,
                start: 0,
                priming: 0,
                duration: 1,
                durations,
                sizes,
            };
            layout_bytes(&index, &[], &[(header, 0)], &[])
        };
        assert!(layout(48_000 * 3600, 48_000) < 2 << 20, "an hour of PCM is small");
        assert!(layout(100_000_000, 1) > 16 << 30, "each of these samples is a chunk");
    }
}
