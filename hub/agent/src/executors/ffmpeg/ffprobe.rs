//! Runs `ffprobe` and parses the source's streams, tags and packets.

use super::tool::{self, INPUT, INPUT_GUARDS};
use crate::runner::{STDOUT, Scratch};
use forge_adapters::ffmpeg::subtitles::SubtitleTrack;
use forge_adapters::ffmpeg::tags::Tags;
use forge_kernels::host::{Host, Stop};
use serde::Deserialize;
use std::collections::BTreeMap;

#[derive(Deserialize)]
pub struct Source {
    #[serde(default)]
    pub streams: Vec<Stream>,
    #[serde(default)]
    chapters: Vec<ChapterInfo>,
    format: FormatInfo,
}

#[derive(Deserialize)]
struct FormatInfo {
    format_name: String,
    #[serde(default)]
    start_time: String,
    #[serde(default)]
    tags: BTreeMap<String, String>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct ChapterInfo {
    start_time: String,
    tags: BTreeMap<String, String>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub struct Stream {
    pub index: u32,
    codec_type: String,
    pub codec_name: String,
    time_base: String,
    pub width: u32,
    pub height: u32,
    pub pix_fmt: String,
    sample_rate: String,
    codec_tag_string: String,
    disposition: BTreeMap<String, u8>,
    tags: BTreeMap<String, String>,
    /// Only computed when the source has several video streams.
    #[serde(skip)]
    is_single_frame: bool,
}

impl Stream {
    /// Parses the time base as `(numerator, denominator)`.
    ///
    /// # Errors
    /// Fails with `input-unreadable` if it is malformed.
    pub fn time_base(&self) -> Result<(u32, u32), Stop> {
        let numbers =
            self.time_base.split_once('/').and_then(|(num, den)| Some((num.parse().ok()?, den.parse().ok()?)));
        numbers.ok_or_else(|| Stop::failed("input-unreadable", format!("invalid time base `{}`", self.time_base)))
    }

    /// ISO 639-2 code, or `und`.
    pub fn language(&self) -> [u8; 3] {
        let language = self.tags.get("language").and_then(|l| <[u8; 3]>::try_from(l.as_bytes()).ok());
        language.filter(|l| l.iter().all(u8::is_ascii_lowercase)).unwrap_or(*b"und")
    }

    /// Whether ffprobe recognized this audio stream's codec and sample rate.
    pub fn is_decodable_audio(&self) -> bool {
        !["", "none", "unknown"].contains(&self.codec_name.as_str()) && !["", "0"].contains(&self.sample_rate.as_str())
    }

    fn subtitle_track(&self) -> SubtitleTrack {
        let word = |name: &str| name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_');
        let known = (1..=32).contains(&self.codec_name.len()) && word(&self.codec_name);
        SubtitleTrack {
            stream: self.index,
            codec: if known { self.codec_name.clone() } else { "unknown".into() },
            tx3g: self.codec_tag_string == "tx3g",
            language: self.language(),
            is_default: self.disposition.get("default") == Some(&1),
        }
    }
}

/// A packet with a timestamp.
#[derive(Clone, Copy, Debug)]
pub struct Packet {
    pub stream: u32,
    /// In the stream's time base.
    pub pts: i64,
    pub dts: Option<i64>,
    pub duration: u64,
    /// Position in the file.
    pub offset: Option<u64>,
    pub is_key: bool,
    /// Whether an edit list trims this packet.
    pub is_discarded: bool,
}

impl Source {
    /// Probes [`INPUT`].
    ///
    /// # Errors
    /// Fails with `input-is-a-playlist`, `unsupported-format` or `input-unreadable`.
    pub fn probe(scratch: &Scratch, host: &mut dyn Host) -> Result<Source, Stop> {
        let args = format!(
            "-v error {INPUT_GUARDS} -show_entries format=format_name,start_time:format_tags:\
            stream=index,codec_type,codec_name,codec_tag_string,time_base,width,height,pix_fmt,sample_rate:\
            stream_disposition=attached_pic,default:stream_tags=language,creation_time:\
            chapter=start_time:chapter_tags=title -of json file:{INPUT}"
        );
        if let Err(error) = tool::ffprobe(&args, scratch, host)? {
            let output = &error.0;
            let code = match () {
                () if ["[hls", "[concat", "[dash", "[sdp", "[image"].iter().any(|d| output.contains(d)) => {
                    "input-is-a-playlist"
                }
                () if output.contains("not on whitelist") => "unsupported-format",
                () => "input-unreadable",
            };
            return Err(error.into_stop(code));
        }
        let text = scratch.text(STDOUT)?;
        let unreadable = |e| Stop::failed("input-unreadable", format!("failed to parse ffprobe output: {e}"));
        let mut source: Source = serde_json::from_str(&text).map_err(unreadable)?;
        if source.videos().count() > 1 {
            let packets = source.packets("v", scratch, host)?;
            for stream in &mut source.streams {
                stream.is_single_frame = packets.iter().filter(|packet| packet.stream == stream.index).count() == 1;
            }
        }
        Ok(source)
    }

    /// The ffmpeg demuxer name.
    pub fn demuxer(&self) -> &str {
        &self.format.format_name
    }

    /// Start time of the earliest stream.
    pub fn start_us(&self) -> i64 {
        microseconds(&self.format.start_time)
    }

    /// Returns the first video stream that is not cover art.
    ///
    /// Remuxing can lose the `attached_pic` disposition, so single-frame streams are chosen last.
    pub fn video(&self) -> Option<&Stream> {
        self.videos().min_by_key(|stream| stream.is_single_frame)
    }

    fn videos(&self) -> impl Iterator<Item = &Stream> {
        let attached = |s: &Stream| s.disposition.get("attached_pic") == Some(&1);
        self.streams.iter().filter(move |s| s.codec_type == "video" && !attached(s) && s.width > 0 && s.height > 0)
    }

    pub fn audio_streams(&self) -> impl Iterator<Item = &Stream> {
        self.streams.iter().filter(|s| s.codec_type == "audio")
    }

    pub fn subtitle_tracks(&self) -> Vec<SubtitleTrack> {
        self.streams.iter().filter(|s| s.codec_type == "subtitle").map(Stream::subtitle_track).collect()
    }

    /// Returns the tags and chapters, with chapter times relative to `origin_us`.
    pub fn tags(&self, origin_us: i64) -> Tags {
        let mut tags = Tags::default();
        let texts = &self.format.tags;
        let created = texts.get("creation_time").or_else(|| self.video()?.tags.get("creation_time"));
        created.into_iter().for_each(|text| tags.set_created(text));
        texts.iter().for_each(|(name, text)| tags.add(name, text));
        for chapter in &self.chapters {
            let start = microseconds(&chapter.start_time).saturating_sub(origin_us).max(0) as u64;
            tags.add_chapter(start.saturating_mul(10), chapter.tags.get("title").map_or("", String::as_str));
        }
        tags
    }

    /// Lists the packets of the selected streams in file order.
    ///
    /// # Errors
    /// Fails with `input-unreadable` if ffprobe fails.
    pub fn packets(&self, selected: &str, scratch: &Scratch, host: &mut dyn Host) -> Result<Vec<Packet>, Stop> {
        let selected = if selected.is_empty() { String::new() } else { format!("-select_streams {selected}") };
        let entries = "packet=stream_index,pts,dts,duration,pos,flags";
        let args = format!("-v error {INPUT_GUARDS} {selected} -show_entries {entries} -of csv=p=0 file:{INPUT}");
        tool::ffprobe(&args, scratch, host)?.map_err(|c| c.into_stop("input-unreadable"))?;
        Ok(scratch.text(STDOUT)?.lines().filter_map(packet).collect())
    }
}

fn packet(line: &str) -> Option<Packet> {
    let mut fields = line.split(',');
    let stream = fields.next()?.parse().ok()?;
    let (pts, dts, duration) = (fields.next()?, fields.next()?, fields.next()?);
    let (offset, flags) = (fields.next()?, fields.next()?);
    Some(Packet {
        stream,
        pts: pts.parse().ok()?,
        dts: dts.parse().ok(),
        duration: duration.parse().unwrap_or(0),
        offset: offset.parse().ok(),
        is_key: flags.starts_with('K'),
        is_discarded: flags.contains('D'),
    })
}

/// Parses seconds with six decimals, such as `36001.400000`. Returns 0 for `N/A`.
fn microseconds(text: &str) -> i64 {
    text.trim().replace('.', "").parse().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_without_timestamps_are_skipped() {
        let read = packet("1,-1024,-1024,1024,48,KD").expect("a packet");
        assert_eq!((read.stream, read.pts, read.dts, read.duration), (1, -1024, Some(-1024), 1024));
        assert!(read.is_key && read.is_discarded && read.offset == Some(48));
        assert!(packet("0,N/A,N/A,3600,N/A,__").is_none());
        assert_eq!((microseconds("-2.340911"), microseconds("N/A")), (-2_340_911, 0));
    }
}
