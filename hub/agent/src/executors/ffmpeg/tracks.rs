//! Decides which of the source's streams go into the output, and whether each is copied or converted. To find out what
//! the container accepts, it lets ffmpeg write a short test output.

use super::ffprobe::Stream;
use super::findings::{Findings, located};
use super::packets::Listing;
use super::tool::ToolError;
use forge_adapters::ffmpeg::codec::{AudioCodec, Word};
use forge_adapters::ffmpeg::outline::{AudioEncoding, Role, TRACKS_MAX, Track};
use forge_adapters::ffmpeg::spec::{Downmix, Spec, Subtitle};
use forge_event::FailureCode;
use forge_kernels::host::Stop;

/// A stream that the output should have.
pub struct Wanted<'a> {
    stream: &'a Stream,
    /// The ways to include the stream in the output, best first.
    roles: Vec<Role>,
    /// Whether the spec names the stream, in which case the job fails if it cannot be included.
    is_required: bool,
}

impl Wanted<'_> {
    fn track(&self, role: &Role) -> Track {
        let Stream { index, number, codec_name, .. } = self.stream;
        Track { stream: *index, number: *number, codec: Word::or_unknown(codec_name), role: role.clone() }
    }

    /// Returns the output track in its most preferred form.
    pub fn preferred(&self) -> Track {
        self.track(&self.roles[0])
    }
}

/// Removes the streams that the spec drops, and those that are empty or unknown to ffmpeg.
///
/// # Errors
/// Fails with `no_such_track`, or with the code of a defect that the job does not tolerate.
pub fn retain_usable(
    streams: &mut Vec<Stream>,
    spec: &Spec,
    listing: &Listing,
    findings: &mut Findings<'_>,
) -> Result<(), Stop> {
    let mut requested_audio = spec.audio.iter().flatten().filter(|audio| audio.codec != AudioCodec::Drop);
    let mut kept = Vec::new();
    for stream in streams.drain(..) {
        let is_readable = !["", "unknown"].contains(&stream.codec_name.as_str());
        let is_requested = requested_audio.clone().any(|audio| stream.number == u16::from(audio.track));

        // Every arm but the last drops the stream.
        match stream.codec_type.as_str() {
            "audio" if spec.audio.is_some() && !is_requested => {}
            "audio" if listing.of(&stream).count == 0 => {
                findings.defect(
                    FailureCode::MissingAudio,
                    &format!("{} is empty", stream.label()),
                    "it was dropped",
                )?;
            }
            "audio" if !is_readable || stream.sample_rate() == 0 || stream.channels == 0 => {
                let problem = format!("{} cannot be decoded", stream.label());
                findings.defect(FailureCode::AudioUnreadable, &problem, "it was dropped")?;
            }
            "video" if stream.is_video() && listing.of(&stream).count > 0 && stream.width == 0 => {
                let message = format!("dropped {}, whose format is unknown", stream.label());
                findings.loss(FailureCode::TrackDropped, message)?;
            }
            "subtitle" if spec.subtitle == Subtitle::Drop => {}
            // Drop timecode and chapter tracks without a warning, because the muxer recreates them from the metadata.
            "data" if ["tmcd", "text"].contains(&stream.codec_tag_string.as_str()) => {}
            _ => kept.push(stream),
        }
    }
    *streams = kept;
    let exists = |track: u8| streams.iter().any(|s| s.codec_type == "audio" && s.number == u16::from(track));
    match requested_audio.find(|audio| !exists(audio.track)) {
        Some(audio) => Err(Stop::failed(
            FailureCode::NoSuchTrack,
            format!("audio track {} is absent or empty in the input, but the job asks for it", audio.track),
        )),
        None => Ok(()),
    }
}

/// Lists the streams of the output in order. `video` is the one to encode.
///
/// # Errors
/// Fails with `unsupported_input` if there are too many, or with `missing_audio` in a `strict` job.
pub fn wanted<'a>(
    streams: &'a [Stream],
    video: &Stream,
    spec: &Spec,
    listing: &Listing,
    findings: &mut Findings<'_>,
) -> Result<Vec<Wanted<'a>>, Stop> {
    let position_in_spec =
        |stream: &Stream| spec.audio.iter().flatten().position(|audio| stream.number == u16::from(audio.track));
    // The audio tracks keep their places among the streams, but follow the order in the spec.
    let mut audio: Vec<&Stream> = streams.iter().filter(|stream| stream.codec_type == "audio").collect();
    audio.sort_by_key(|stream| position_in_spec(stream));
    let mut audio = audio.into_iter();
    let mut wanted = Vec::new();
    for mut stream in streams {
        // These are the ways to write the stream, in order of preference.
        let roles = match stream.codec_type.as_str() {
            _ if stream.index == video.index => {
                let enabled = stream.disposition.iter().filter(|(_, value)| **value == 1);
                vec![Role::Video(enabled.filter_map(|(name, _)| Word::new(name)).collect())]
            }
            _ if stream.is_cover() => vec![Role::Cover],
            "audio" => {
                stream = audio.next().unwrap_or(stream);
                let choices = match (&spec.audio, position_in_spec(stream)) {
                    (Some(list), Some(position)) => vec![(list[position].codec, list[position].bitrate)],
                    _ => vec![(spec.default_audio_codec(), None), (AudioCodec::Copy, None)],
                };
                let gaps = listing.of(stream).gaps;
                let (preferred_codec, _) = choices[0];
                if gaps.count > 0 && preferred_codec != AudioCodec::Copy {
                    let problem = format!("audio track {} has {}", stream.number, located(gaps, "gap"));
                    findings.defect(FailureCode::MissingAudio, &problem, "silence was inserted")?;
                }
                choices.into_iter().map(|choice| Role::Audio(encoding(stream, choice, spec, listing))).collect()
            }
            "subtitle" => {
                let converts_first = !spec.container.is_matroska() && stream.codec_name != "mov_text";
                [converts_first, !converts_first].map(|is_converted| Role::Subtitle { is_converted }).into()
            }
            "attachment" => vec![Role::Attachment],
            _ => vec![Role::Other],
        };
        wanted.push(Wanted { stream, roles, is_required: stream.codec_type == "audio" && spec.audio.is_some() });
    }
    // Move cover art and attachments to the end, where demuxers list them and muxers expect them.
    wanted.sort_by_key(|wanted| matches!(wanted.roles[0], Role::Cover | Role::Attachment));
    let count = wanted.iter().filter(|wanted| wanted.roles[0] != Role::Attachment).count();
    if count > TRACKS_MAX {
        let detail = format!("the output would have too many tracks: {count} tracks exceed the limit of {TRACKS_MAX}");
        return Err(Stop::failed(FailureCode::UnsupportedInput, detail));
    }
    Ok(wanted)
}

/// Returns the settings for writing an audio stream with this codec and bitrate. A downmix applies only if it removes
/// channels and the stream is not copied.
fn encoding(
    stream: &Stream,
    (codec, bitrate): (AudioCodec, Option<u32>),
    spec: &Spec,
    listing: &Listing,
) -> AudioEncoding {
    let packets = listing.of(stream);
    let channels = stream.channels.min(u8::MAX.into()) as u8;
    let downmix = spec.downmix.map(|downmix| if downmix == Downmix::Mono { 1 } else { 2 });
    let downmix = downmix.filter(|count| *count < channels && codec != AudioCodec::Copy);
    AudioEncoding {
        codec,
        bitrate,
        channels: downmix.unwrap_or(channels),
        is_downmixed: downmix.is_some(),
        fills_gaps: packets.gaps.count > 0,
        sample_rate: stream.sample_rate(),
        seconds: u32::try_from(packets.duration_us / 1_000_000 + 1).unwrap_or(u32::MAX),
    }
}

/// A function that tests whether ffmpeg can write these tracks to the output's container, by writing a short output.
/// The inner error is ffmpeg's refusal.
pub type TryMux<'a> = &'a mut dyn FnMut(&[Track]) -> Result<Result<(), ToolError>, Stop>;

/// Finds out which of the `wanted` tracks ffmpeg can write to the output's container, and in which form, by calling
/// `try_mux` with candidates. Returns the accepted tracks. The last call of `try_mux` is for exactly those tracks, so
/// its output can be inspected.
///
/// # Errors
/// Fails with `unsupported_codec` if ffmpeg rejects a track that the spec names, or with `mux_failed`.
pub fn negotiate(
    wanted: &[Wanted<'_>],
    spec: &Spec,
    try_mux: TryMux<'_>,
    findings: &mut Findings<'_>,
) -> Result<Vec<Track>, Stop> {
    let mut tracks: Vec<Track> = wanted.iter().map(Wanted::preferred).collect();
    if try_mux(&tracks)?.is_err() {
        let video: Vec<Track> = tracks.drain(..).filter(|track| matches!(track.role, Role::Video(_))).collect();
        // ffmpeg has rejected the full set of tracks, so try them one by one. Remember the verdict for each codec and
        // role, so that a file with hundreds of attached fonts does not take hundreds of runs.
        let mut verdicts: Vec<(Track, Result<(), String>)> = Vec::new();
        for wanted in wanted {
            // Keep the first role that ffmpeg accepts. `error` stays set only if it accepts none.
            let mut error = None;
            for track in wanted.roles.iter().map(|role| wanted.track(role)) {
                let remembered =
                    verdicts.iter().find(|(earlier, _)| earlier.codec == track.codec && earlier.role == track.role);
                let verdict = match remembered {
                    _ if video.contains(&track) => Ok(()),
                    Some((_, verdict)) => verdict.clone(),
                    None => try_mux(&[&video[..], std::slice::from_ref(&track)].concat())?.map_err(|error| error.0),
                };
                verdicts.push((track.clone(), verdict.clone()));
                error = verdict.err();
                if error.is_none() {
                    tracks.push(track);
                    break;
                }
            }
            let Some(error) = error else { continue };
            let label = wanted.stream.label();
            let container = spec.container.name();
            if wanted.is_required {
                let detail = format!("ffmpeg cannot write {label} to `{container}` as requested: {error}");
                return Err(Stop::failed(FailureCode::UnsupportedCodec, detail));
            }
            let message = format!("dropped {label}, which ffmpeg cannot write to `{container}`");
            // Players do not present data tracks and attachments, and cover art is not part of the programme.
            if wanted.stream.is_video() || ["audio", "subtitle"].contains(&wanted.stream.codec_type.as_str()) {
                findings.loss(FailureCode::TrackDropped, message)?;
            } else {
                findings.warn(message);
            }
        }
        try_mux(&tracks)?.map_err(|error| error.into_stop(FailureCode::MuxFailed))?;
    }
    Ok(tracks)
}

/// Warns about the copied `tracks` that the user may expect to be re-encoded: audio that the spec does not name, and
/// extra video.
pub fn report_copies(wanted: &[Wanted<'_>], tracks: &[Track], findings: &mut Findings<'_>) {
    for wanted in wanted {
        let is_copied = |track: &Track| match &track.role {
            Role::Audio(audio) => audio.codec == AudioCodec::Copy && !wanted.is_required,
            role => *role == Role::Other && wanted.stream.is_video(),
        };
        if tracks.iter().any(|track| track.stream == wanted.stream.index && is_copied(track)) {
            findings.warn(format!("copied {} without re-encoding it", wanted.stream.label()));
        }
    }
}
