//! Runs `ffmpeg` and `ffprobe` in the sandbox, and follows their progress.

use crate::attempt::AgentHost;
use crate::executors::policy_of;
use crate::machine::disk;
use crate::runner::{self, Action, LOG, Limits, ProcessSpec, STDOUT, SandboxPolicy, Scratch};
use forge_adapters::ffmpeg::codec::Container;
use forge_adapters::ffmpeg::stages::{BlobRef, OUTPUT_BYTES_MAX};
use forge_event::{FailureCode, Resources};
use forge_kernels::host::Stop;
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Read};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

/// Timeout for ffmpeg, as a last resort. The hub normally ends an attempt much earlier, based on its estimate.
const TIME_MAX: Duration = Duration::from_secs(24 * 3600);
const QUERY_TIME_MAX: Duration = Duration::from_secs(60);
const ENVIRONMENT: [(&str, &str); 4] =
    [("AV_LOG_FORCE_NOCOLOR", "1"), ("LC_ALL", "C"), ("SVT_LOG", "1"), ("TMPDIR", ".")];
/// How many bytes are read from the end of ffmpeg's progress output, which is enough to contain its latest report.
const REPORT_BYTES: u64 = 1024;
/// Maximum length of the log excerpt in an error message.
const EXCERPT_BYTES_MAX: usize = 1200;
const LINES_MAX: usize = 40;
const LOG_BYTES_MAX: u64 = 1 << 20;
/// The longest line that is read from ffmpeg's or ffprobe's output at once. A longer line is split into several.
const LINE_BYTES_MAX: u64 = 4096;

/// `strerror` messages for `ENOSPC` and `EDQUOT`.
const DISK_FULL_MESSAGES: [&str; 2] = ["No space left on device", "Disk quota exceeded"];

/// How ffmpeg releases report a packet that cannot be decoded.
pub const DECODING_ERRORS: [&str; 4] =
    ["Error while decoding stream", "Error submitting packet to decoder", "Decoding error", "Error decoding subtitles"];
/// How ffmpeg reports a frame in which the decoder has concealed errors.
pub const CORRUPT_FRAME: &str = "corrupt decoded frame";
/// The tag with which ffmpeg, under `-v level+info`, marks informational log lines. These are skipped when the log is
/// searched for errors, because they quote the source's metadata, which could contain any text.
const INFO: &str = "[info]";
/// The line that `-v level+info` prints when the first frame reaches the encoder.
const OUTPUT_STARTED: &str = "[info] Output #0";

/// Demuxers and devices that open other files or URLs, or run scripts.
const REFERENCING_DEMUXERS: [&str; 16] = [
    "avisynth",
    "concat",
    "dash",
    "dvdvideo",
    "hls",
    "image2",
    "imf",
    "lavfi",
    "mlv",
    "rtp",
    "rtsp",
    "sap",
    "sdp",
    "vapoursynth",
    "vobsub",
    "webm_dash_manifest",
];
/// The ffmpeg demuxers that are allowed when the agent reads back a segment or an output that it has encoded.
pub const OUTPUT_DEMUXERS: &str = "mov,matroska";

/// File name of the source in the scratch directory.
pub const INPUT: &str = "in";

/// Returns whether files in this demuxer's format are self-contained. It is `false` for formats that can refer to other
/// files or URLs, such as playlists.
pub fn is_self_contained(demuxer: &str) -> bool {
    !REFERENCING_DEMUXERS.contains(&demuxer)
}

/// Returns the arguments that open a scratch file with one of `demuxers`, and decode it on one thread.
pub fn input(file: &str, demuxers: &str) -> String {
    format!("-protocol_whitelist file -format_whitelist {demuxers} -threads 1 -i file:{file}")
}

/// Returns the names and values of the options that select a muxer, with reproducible output and `timescale` ticks per
/// second for video.
fn muxer_options(container: Container, timescale: u32) -> Vec<(&'static str, String)> {
    let format = if container == Container::Mkv { "matroska" } else { container.name() };
    let mut options = vec![("fflags", "+bitexact".to_string()), ("f", format.to_string())];
    if !container.is_matroska() {
        // MP4 and MOV store the first frame's start time in an edit list, in the movie's timescale. Set that to the
        // video track's timescale, so that the start time is not rounded.
        options.push(("video_track_timescale", timescale.to_string()));
        options.push(("movie_timescale", timescale.to_string()));
    }
    options
}

/// Returns the arguments that write a scratch file in `container`, with `timescale` ticks per second for video.
pub fn output(file: &str, container: Container, timescale: u32) -> String {
    let options = muxer_options(container, timescale).into_iter().map(|(name, value)| format!("-{name} {value}"));
    format!("{} {file}", Vec::from_iter(options).join(" "))
}

/// Like [`output`], but ffmpeg also lists the packets that it writes in [`packet_list`]. The encoder must be told to
/// write global headers, because ffmpeg cannot see through its `tee` muxer that the container needs them.
pub fn listed_output(file: &str, container: Container, timescale: u32) -> String {
    let options = muxer_options(container, timescale).into_iter().map(|(name, value)| format!("{name}={value}"));
    let options = Vec::from_iter(options).join(":");
    let list = packet_list(file);
    // Without `onfail=abort`, ffmpeg succeeds if it can write one of the two files.
    format!("-fflags +bitexact -f tee [onfail=abort:{options}]{file}|[onfail=abort:f=framehash:hash=murmur3]{list}")
}

/// Returns the name of the scratch file in which [`listed_output`] lists the packets of `file`, in ffmpeg's `framehash`
/// format.
pub fn packet_list(file: &str) -> String {
    format!("{file}.packets")
}

/// Uploads a scratch file.
///
/// # Errors
/// Fails with `output_too_large`, or if the upload does.
pub fn upload(name: &str, scratch: &Scratch, host: &dyn AgentHost) -> Result<BlobRef, Stop> {
    let bytes = scratch.bytes(name)?;
    if bytes > OUTPUT_BYTES_MAX {
        return Err(Stop::failed(
            FailureCode::OutputTooLarge,
            format!("the video file is too large to store: {bytes} bytes exceed the limit of {OUTPUT_BYTES_MAX}"),
        ));
    }
    let (digest, bytes) = host.blobs().put(&mut scratch.parts(name.into(), 0..bytes))?;
    Ok(BlobRef { digest, bytes })
}

/// Reads a scratch file line by line.
///
/// # Errors
/// Fails if it cannot be opened.
pub fn lines(name: &str, scratch: &Scratch) -> Result<impl Iterator<Item = String> + use<>, Stop> {
    let mut reader = BufReader::new(scratch.open(name)?);
    Ok(std::iter::from_fn(move || {
        let mut line = Vec::new();
        let bytes = reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line).ok()?;
        if bytes == 0 {
            return None;
        }
        Some(String::from_utf8_lossy(line.trim_ascii_end()).into_owned())
    }))
}

/// Whether any warning or error in the log of the last ffmpeg or ffprobe run contains one of `messages`.
///
/// # Errors
/// Fails if the log cannot be opened.
pub fn is_logged(messages: &[&str], scratch: &Scratch) -> Result<bool, Stop> {
    Ok(lines(LOG, scratch)?.any(|line| reports(&line, messages)))
}

/// Like [`is_logged`], but ignores what ffmpeg logged before it started to write the output. The run must have used `-v
/// level+info`.
///
/// # Errors
/// Fails if the log cannot be opened.
pub fn is_logged_during_output(messages: &[&str], scratch: &Scratch) -> Result<bool, Stop> {
    Ok(lines(LOG, scratch)?.skip_while(|line| !line.starts_with(OUTPUT_STARTED)).any(|line| reports(&line, messages)))
}

fn reports(line: &str, messages: &[&str]) -> bool {
    !line.contains(INFO) && messages.iter().any(|message| line.contains(message))
}

/// Translates ffmpeg's progress reports into the progress of the shard.
#[derive(Clone, Debug)]
pub struct Meter {
    /// Number of video frames when ffmpeg is done.
    total: u64,
    /// The shard's progress before and after this run, in permille.
    span: Range<u64>,
}

impl Meter {
    /// A meter that reports no progress, for a run that is short compared with its shard.
    pub const NONE: Meter = Meter { total: 0, span: 0..0 };

    /// Returns a meter that maps `total` frames onto this `span` of the shard's progress, in permille.
    pub fn frames(total: u64, span: Range<u64>) -> Meter {
        Meter { total, span }
    }

    /// Returns the shard's progress, going by the last frame count that ffmpeg has printed.
    fn permille(&self, scratch: &Scratch) -> u64 {
        let last_report = || {
            let end = scratch.bytes(STDOUT).ok()?;
            let tail = scratch.read_range(STDOUT, end.saturating_sub(REPORT_BYTES)..end).ok()?;
            String::from_utf8_lossy(&tail).lines().rev().find_map(|line| line.strip_prefix("frame=")?.parse().ok())
        };
        let done: u64 = if self.total > 0 { last_report().unwrap_or(0) } else { 0 };
        let fraction = done.min(self.total) as f64 / self.total.max(1) as f64;
        self.span.start + (fraction * (self.span.end - self.span.start) as f64) as u64
    }
}

/// A log excerpt from a failed subprocess.
pub struct ToolError(pub String);

impl ToolError {
    /// Converts the error into a shard failure with the given code.
    pub fn into_stop(self, code: FailureCode) -> Stop {
        Stop::failed(code, self.0)
    }
}

/// Runs `ffmpeg` with whitespace-separated arguments.
///
/// # Errors
/// Returns the inner [`ToolError`] if ffmpeg reports an error. Anything else that ends it is a [`Stop`] that names the
/// cause; see [`runner::Sandbox::run`].
pub fn ffmpeg(
    args: &str,
    scratch: &Scratch,
    meter: Meter,
    host: &mut dyn AgentHost,
) -> Result<Result<(), ToolError>, Stop> {
    let limits = Limits::new(host.resources(), TIME_MAX);
    let policy = policy_of(host);
    let args = format!("-nostdin -hide_banner -y -filter_threads 1 -progress pipe:1 {args}");
    let tick = &mut || host.progress(meter.permille(scratch), 1000);
    let result = run("ffmpeg", &args, scratch, &policy, limits, tick)?;
    tick()?;
    Ok(result)
}

/// Runs `ffprobe`, whose output goes to the scratch file [`STDOUT`].
///
/// # Errors
/// See [`ffmpeg`].
pub fn ffprobe(args: &str, scratch: &Scratch, host: &mut dyn AgentHost) -> Result<Result<(), ToolError>, Stop> {
    let limits = Limits::new(host.resources(), TIME_MAX);
    run("ffprobe", args, scratch, &policy_of(host), limits, &mut || host.progress(0, 1))
}

/// Asks `ffmpeg` or `ffprobe` about itself, as with `-version`, in a scratch directory in `folder`. Returns its output.
///
/// # Errors
/// Fails if the tool does not run in the sandbox.
pub fn query(tool: &str, args: &str, folder: &Path, policy: &SandboxPolicy) -> Result<String, Stop> {
    let scratch = Scratch::new(folder)?;
    let limits = Limits::new(Resources::NONE, QUERY_TIME_MAX);
    run(tool, args, &scratch, policy, limits, &mut || Ok(()))?
        .map_err(|error| error.into_stop(FailureCode::FfmpegMissing))?;
    Ok(scratch.text(STDOUT)?)
}

/// Runs `tool` in the sandbox. The inner error is one that the tool has reported; see [`ffmpeg`].
fn run(
    tool: &str,
    args: &str,
    scratch: &Scratch,
    policy: &SandboxPolicy,
    limits: Limits,
    tick: &mut dyn FnMut() -> Result<(), Stop>,
) -> Result<Result<(), ToolError>, Stop> {
    let missing = || Stop::failed(FailureCode::FfmpegMissing, format!("`{tool}` is not on the agent's PATH"));
    let mut program = ProcessSpec::find(tool).ok_or_else(missing)?;
    program.arguments.extend(args.split_whitespace().map(String::from));
    program.environment.extend(ENVIRONMENT.map(|(name, value)| (name.into(), value.into())));
    let code = runner::sandbox(scratch.base(), policy)?.run(Action::Exec(program), scratch, limits, tick)?;
    let log = if code == 0 { String::new() } else { summarize_log(scratch) };
    // On a full disk, ffmpeg may succeed with a truncated file or fail without a message.
    if disk::is_full(scratch.base()) || DISK_FULL_MESSAGES.iter().any(|message| log.contains(message)) {
        return Err(disk::full_fault(&format!("{tool} could not write its output")).into());
    }
    match code {
        0 => Ok(Ok(())),
        // The tool may be a shell script around the real binary. A shell exits with 128 plus the signal's number if its
        // child is killed.
        _ if code == 128 + Signal::KILL.as_raw() => Err(runner::killed(tool, Signal::KILL.as_raw())),
        _ if log.contains("pthread_create") => Err(Stop::failed(FailureCode::AgentOutOfProcesses, log)),
        // ffmpeg catches SIGINT and SIGTERM, and then exits without an error message.
        255 if log.is_empty() => Err(Stop::failed(FailureCode::Killed, format!("{tool} was terminated by a signal"))),
        _ if log.is_empty() => Ok(Err(ToolError(format!("{tool} failed with exit code {code}")))),
        _ => Ok(Err(ToolError(log))),
    }
}

/// Returns an excerpt of ffmpeg's log for an error message, without repeated lines. If the log is too long, lines are
/// dropped from the middle, because the root cause is usually at the beginning or the end.
pub fn summarize_log(scratch: &Scratch) -> String {
    let mut lines: Vec<String> = Vec::new();
    for line in scratch.head(LOG, LOG_BYTES_MAX).lines().filter(|line| !line.contains(INFO)).map(without_address) {
        if !line.is_empty() && !line.starts_with("Last message repeated") && !lines.contains(&line) {
            lines.push(line);
        }
        if lines.len() > LINES_MAX {
            lines.remove(LINES_MAX / 2);
        }
    }
    while lines.len() > 2 && lines.iter().map(String::len).sum::<usize>() > EXCERPT_BYTES_MAX {
        lines.remove(lines.len() / 2);
    }
    lines.join("; ")
}

/// Turns `[h264 @ 0x5581] no frame!` into `[h264] no frame!`, because the address varies between runs.
fn without_address(line: &str) -> String {
    let line: String = line.trim().chars().take(EXCERPT_BYTES_MAX / 4).collect();
    match line.split_once(" @ 0x") {
        Some((name, rest)) => {
            let rest = rest.trim_start_matches(|c: char| c.is_ascii_hexdigit());
            format!("{name}{rest}")
        }
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scratch_with_file(name: &str, text: &str) -> Scratch {
        let scratch = Scratch::new(&std::env::temp_dir()).expect("a directory");
        scratch.write(name, [Ok(text.into())].into_iter()).expect("a file");
        scratch
    }

    #[test]
    fn log_excerpts_have_no_repeated_lines() {
        let flood = "[h264 @ 0x55d0c0] no frame!\n    Last message repeated 7 times\n".repeat(2000);
        let log = format!("[libopus @ 0x7f00] Invalid channel layout 5.1(side)\n{flood}Conversion failed!\n");
        let expected = "[libopus] Invalid channel layout 5.1(side); [h264] no frame!; Conversion failed!";
        assert_eq!(summarize_log(&scratch_with_file(LOG, &log)), expected);
    }

    #[test]
    fn progress_follows_the_last_report() {
        let reports = "frame=10\nout_time_us=400000\nprogress=continue\nframe=30\nout_time_us=N/A\nprogress=continue\n";
        let scratch = scratch_with_file(STDOUT, reports);
        assert_eq!(Meter::frames(40, 200..600).permille(&scratch), 500);
        assert_eq!(Meter::frames(20, 200..600).permille(&scratch), 600);
        assert_eq!(Meter::NONE.permille(&scratch), 0);
    }
}
