//! The mux and check stages: assembles the output from part files, then verifies it by decoding it.

use super::encode::decode_audio;
use super::encoded_file::check_size;
use super::frame_list;
use super::subtitles::read_cues;
use super::tool::{self, INPUT, INPUT_GUARDS, Meter, QUIET_FLAGS};
use crate::runner::{Scratch, split};
use forge_adapters::encoding;
use forge_adapters::ffmpeg::codec::Container;
use forge_adapters::ffmpeg::mp4_layout::layout_of_parts;
use forge_adapters::ffmpeg::part_file::checked_header;
use forge_adapters::ffmpeg::source_index::SourceIndex;
use forge_adapters::ffmpeg::stages::{BlobRef, ExpectedOutput};
use forge_adapters::ffmpeg::subtitles::{ExpectedSubtitles, SubtitleHeader};
use forge_event::Digest;
use forge_kernels::host::{Host, Stop};
use forge_projections::adapter::{Blobs, Fault};
use std::ops::Range;

/// Muxes the video, audio and subtitle parts.
///
/// # Errors
/// Fails with `part-unreadable`, `output-too-large` or `mux-failed`.
pub fn mux(
    index: &BlobRef,
    [video, audio, subtitles]: &[Vec<BlobRef>; 3],
    container: Container,
    host: &mut dyn Host,
) -> Result<Vec<u8>, Stop> {
    let index = SourceIndex::read(index, host.blobs())?;
    // For Matroska, each subtitle part is a separate input to ffmpeg.
    let muxed_directly: &[BlobRef] = if container == Container::Mkv { &[] } else { subtitles };
    let parts = [video, audio, muxed_directly];
    let count = parts.iter().map(|parts| parts.len() as u64).sum::<u64>();
    for (done, part) in (1..).zip(parts.iter().copied().flatten()) {
        // The first read of a part downloads it.
        host.read(&part.digest, 0, &mut [0])?;
        host.progress(400 * done / count, 1000)?;
    }
    let layout = layout_of_parts(container, &index, parts, host.blobs())?;
    check_size(layout.bytes())?;
    let parts = parts.concat();
    let blobs = host.blobs();
    let media = layout
        .pieces
        .iter()
        .flat_map(|piece| read(parts[piece.part].digest, piece.first..piece.first + piece.bytes, blobs));
    let mut joined = std::iter::once(Ok(layout.header)).chain(media);
    let (digest, bytes) = if container == Container::Mkv {
        let scratch = Scratch::for_shard(host)?;
        scratch.write("joined", joined)?;
        matroska(&scratch, subtitles, &index, host)?
    } else {
        blobs.put(&mut joined)?
    };
    Ok(encoding::encode(&BlobRef { digest, bytes }))
}

/// Reads a range of a blob in parts.
fn read(digest: Digest, range: Range<u64>, blobs: &dyn Blobs) -> impl Iterator<Item = Result<Vec<u8>, Fault>> {
    split(range).map(move |part| {
        let mut buffer = vec![0; (part.end - part.start) as usize];
        blobs.read(&digest, part.start, &mut buffer).map(|()| buffer)
    })
}

/// Remuxes the scratch file `joined` and the subtitles into Matroska, and uploads the result.
fn matroska(
    scratch: &Scratch,
    subtitles: &[BlobRef],
    index: &SourceIndex,
    host: &mut dyn Host,
) -> Result<(Digest, u64), Stop> {
    let mut inputs = format!("{INPUT_GUARDS} -copyts -i file:joined");
    let (mut maps, mut languages) = (String::from("-map 0"), String::new());
    for (at, part) in subtitles.iter().enumerate() {
        let (header, media): (SubtitleHeader, u64) = checked_header(part, host.blobs())?;
        scratch.write(&format!("text{at}"), read(part.digest, media..part.bytes, host.blobs()))?;
        inputs += &format!(" {INPUT_GUARDS} -i file:text{at}");
        maps += &format!(" -map {}:s:0", at + 1);
        let language = String::from_utf8_lossy(&header.language);
        let disposition = if header.is_default { "default" } else { "0" };
        languages += &format!(" -metadata:s:s:{at} language={language} -disposition:s:{at} {disposition}");
    }
    let tags = if index.has_metadata() {
        // ffmpeg does not copy this tag.
        let created = index.tags.created.map_or(String::new(), |at| format!("-metadata creation_time={at}"));
        // Keep the intermediate file's tags, except those specific to MP4.
        format!(
            "-metadata major_brand= -metadata minor_version= -metadata compatible_brands= \
            -metadata:s handler_name= -metadata:s vendor_id= -metadata:s creation_time= {created}"
        )
    } else {
        "-map_metadata -1".into()
    };
    let args = format!(
        "{QUIET_FLAGS} {inputs} {maps} -c copy {tags} {languages} \
        -avoid_negative_ts disabled -fflags +bitexact -f matroska output"
    );
    let meter = Meter::frames(index.frame_count().into(), 400..700);
    tool::ffmpeg(&args, scratch, meter, host)?.map_err(|c| c.into_stop("mux-failed"))?;
    scratch.remove("joined");
    let bytes = scratch.bytes("output")?;
    check_size(bytes)?;
    Ok(host.blobs().put(&mut scratch.parts("output".into(), 0..bytes))?)
}

/// Decodes the output and compares it with `expected`.
///
/// # Errors
/// Fails with `output-mismatch` if they differ.
pub fn check(output: &BlobRef, expected: &ExpectedOutput, host: &mut dyn Host) -> Result<(), Stop> {
    let scratch = tool::scratch_with(&output.digest, host)?;
    let args = format!(
        "{QUIET_FLAGS} {INPUT_GUARDS} -copyts -i file:{INPUT} -map 0:v:0 -fps_mode passthrough \
        -enc_time_base 1:{} -f framemd5 decoded",
        expected.timescale
    );
    let meter = Meter::frames(expected.frame_count.into(), 0..950);
    tool::ffmpeg(&args, &scratch, meter, host)?.map_err(|c| c.into_stop("output-mismatch"))?;
    let decoded = frame_list::read(&scratch.text("decoded")?).unwrap_or_default();
    let pts: Vec<u8> = decoded.lines.iter().flat_map(|l| (l.pts as u64).to_le_bytes()).collect();
    let pixels: Vec<u8> = decoded.lines.iter().flat_map(|l| l.md5).collect();
    let mut audio = Vec::new();
    for (at, (samples, md5)) in expected.audio.iter().enumerate() {
        let (found, sum) = decode_audio(INPUT, &format!("0:a:{at}"), &scratch, Meter::NONE, host)?;
        audio.push((samples.map(|_| found), md5.map(|_| sum)));
    }
    let found = ExpectedOutput {
        frame_count: decoded.lines.len() as u32,
        timescale: expected.timescale,
        pts_digest: Digest::of(&pts),
        frames_digest: expected.frames_digest.map(|_| Digest::of(&pixels)),
        audio,
        subtitles: (0..expected.subtitles.len())
            .map(|track| Ok(ExpectedSubtitles::of(&read_cues(INPUT, track, &scratch, host)?)))
            .collect::<Result<_, Stop>>()?,
    };
    let detail = if found.frame_count != expected.frame_count {
        format!("the output has {} frames, expected {}", found.frame_count, expected.frame_count)
    } else if found.pts_digest != expected.pts_digest {
        "the output timestamps do not match the source".into()
    } else if found.frames_digest != expected.frames_digest {
        "the decoded frames do not match the encoder's input".into()
    } else if found.audio != expected.audio {
        format!("the audio sample counts and checksums are {:?}, expected {:?}", found.audio, expected.audio)
    } else if let Some(track) = found.subtitles.iter().zip(&expected.subtitles).position(|(a, b)| a != b) {
        format!("the cues of subtitle track {track} do not match the source")
    } else {
        return Ok(());
    };
    Err(Stop::failed("output-mismatch", detail))
}
