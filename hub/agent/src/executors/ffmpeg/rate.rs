//! The settings that control the bitrate and quality of one run of ffmpeg, and their translation into ffmpeg's options.

use crate::runner::SandboxPolicy;
use forge_adapters::ffmpeg::codec::{VideoCodec, Word};
use forge_adapters::ffmpeg::outline::Outline;
use forge_adapters::ffmpeg::rate_control::{BITRATE_MAX, BITRATE_MIN, Buffer};
use forge_adapters::ffmpeg::spec::Video;

/// The rate control settings of an encode.
#[derive(Clone, Copy)]
pub struct Rate<'a> {
    codec: VideoCodec,
    pub preset: &'a str,
    crf: Option<u8>,
    /// Bits per second.
    pub bitrate: Option<u32>,
    buffer: Option<Buffer>,
    /// The pass of a two-pass encode: 1 writes the encoder's statistics, and 2 reads them.
    pub pass: Option<u8>,
    /// Whether the run is only a test encode that measures how large a segment gets, in order to plan bitrates. Its
    /// output is discarded.
    pub is_analysis: bool,
}

impl<'a> Rate<'a> {
    /// Returns the spec's settings, for a single pass.
    pub fn of(Video { codec, args, .. }: &'a Video, outline: &Outline) -> Rate<'a> {
        let preset = args.preset.as_ref().map_or("", Word::as_str);
        let buffer = Buffer::of(args, outline);
        let rate = Rate { codec: *codec, preset, crf: args.crf, bitrate: None, buffer, pass: None, is_analysis: false };
        match args.bitrate {
            Some(bitrate) => rate.aiming_at(bitrate.into()),
            None => rate,
        }
    }

    /// Returns the settings for a fast test encode that measures how large a segment gets. Its constant rate factor
    /// (CRF) is `crf_percent` percent of the codec's maximum.
    pub fn for_analysis(codec: VideoCodec, crf_percent: u64) -> Rate<'a> {
        let crf = codec.crf().map(|(_, max)| (max * crf_percent / 100) as u8);
        Rate { codec, preset: codec.analysis_preset(), crf, bitrate: None, buffer: None, pass: None, is_analysis: true }
    }

    /// Adapts these settings to a video whose segments have different target bitrates, of which `bitrate_max` is the
    /// highest.
    ///
    /// Segments can be joined only if their headers are equal. Without a bitrate cap, x264 and x265 derive the level in
    /// the headers from each segment's target, so they all get the same cap, eight times the highest target.
    pub fn up_to(mut self, bitrate_max: u32) -> Rate<'a> {
        let rate = bitrate_max.saturating_mul(8).min(BITRATE_MAX);
        let has_level = matches!(self.codec, VideoCodec::X264 | VideoCodec::X265);
        if has_level && self.buffer.is_none() {
            self.buffer = Some(Buffer { rate, bits: rate, initial_bits: rate });
        }
        self
    }

    /// Returns these settings with `bitrate` as the target. The target is kept just below the bitrate cap, if there is
    /// one, and is at least `BITRATE_MIN`.
    pub fn aiming_at(self, bitrate: u64) -> Rate<'a> {
        // If the target equals the cap, x264 switches to constant bitrate and writes different headers, so stay below
        // it.
        let cap = self.buffer.map_or(BITRATE_MAX, |buffer| buffer.rate.saturating_sub(1000));
        Rate { bitrate: Some((bitrate.min(cap.into()) as u32).max(BITRATE_MIN)), ..self }
    }

    /// Returns these settings for pass 1 or 2 of a two-pass encode.
    pub fn in_pass(self, pass: u8) -> Rate<'a> {
        Rate { pass: Some(pass), ..self }
    }

    /// Returns the ffmpeg option that tells the encoder that a frame lasts `ticks` ticks of its time base, or `None` if
    /// the encoder does not need it.
    ///
    /// Only libvpx before ffmpeg 7 needs it. It assumes that a frame lasts one tick, and would then use only a fraction
    /// of the target bitrate.
    pub fn frame_duration(&self, ticks: i64, policy: &SandboxPolicy) -> Option<String> {
        let build = super::installed::build(policy).ok()?;
        let (_, version) = build.version_text.split_once("\nlibavcodec")?;
        let major: u32 = version.split('.').next()?.trim().parse().ok()?;
        // ffmpeg 7 has version 61 of libavcodec.
        if self.codec != VideoCodec::Vp9 || major >= 61 {
            return None;
        }
        Some(format!("-ticks_per_frame {}", ticks.clamp(1, 1 << 20)))
    }

    /// Returns these settings as ffmpeg options.
    pub fn options(&self) -> Vec<String> {
        let mut options = Vec::new();
        if let Some(crf) = self.crf {
            // Together with `-crf`, VP9 treats `-b:v` as an upper limit (its "constrained quality" mode), so the
            // bitrate cap goes there. A value of 0 means no limit.
            let ceiling = match self.buffer {
                Some(buffer) if self.codec == VideoCodec::Vp9 => buffer.rate,
                _ => 0,
            };
            options.push(format!("-crf {crf} -b:v {ceiling}"));
        }
        if let Some(bitrate) = self.bitrate {
            options.push(format!("-b:v {bitrate}"));
        }
        if let Some(Buffer { rate, bits, initial_bits }) = self.buffer {
            options.push(format!("-maxrate {rate} -bufsize {bits} -rc_init_occupancy {initial_bits}"));
        }
        // x265 gets the pass number through `-x265-params` instead; see `Properties::encoder`.
        if let Some(pass) = self.pass
            && self.codec != VideoCodec::X265
        {
            options.push(format!("-pass {pass}"));
        }
        options
    }
}
