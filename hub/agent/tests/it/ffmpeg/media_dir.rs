//! A temporary directory for generating media files and inspecting them with ffmpeg and ffprobe.

use crate::standalone::Standalone;
use forge_adapters::ffmpeg::Ffmpeg;
use forge_agent::executors::ffmpeg;
use forge_conformance::{MemoryBlobs, TestJob};
use forge_event::{Digest, FailureCode};
use forge_projections::adapter::Adapter;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::Command;

pub struct MediaDir(tempfile::TempDir);

impl MediaDir {
    /// Creates the directory. Returns `None` and prints a notice if ffmpeg is not installed.
    pub fn open() -> Option<MediaDir> {
        forge_agent::runner::use_program(env!("CARGO_BIN_EXE_forge-runner"));
        forge_test_support::tool("ffmpeg")?;
        assert!(ffmpeg::is_available(), "ffmpeg does not run in the sandbox");
        Some(MediaDir(tempfile::tempdir().expect("a directory")))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Runs ffmpeg in the directory with whitespace-separated arguments.
    pub fn ffmpeg(&self, line: &str) {
        let args = ["-nostdin", "-hide_banner", "-y", "-v", "error"].into_iter().chain(line.split_whitespace());
        let status = Command::new("ffmpeg").args(args).current_dir(self.0.path()).status().expect("ffmpeg starts");
        assert!(status.success(), "ffmpeg {line}");
    }

    /// Like [`MediaDir::ffmpeg`], but returns the log.
    pub fn log(&self, line: &str) -> String {
        let output = Command::new("ffmpeg").args(line.split_whitespace()).current_dir(self.0.path()).output();
        String::from_utf8_lossy(&output.expect("ffmpeg starts").stderr).into_owned()
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.path(name)).expect("read test file")
    }

    /// Returns each frame's timestamp, normalized to 1/720720000 s, and its MD5.
    pub fn frames(&self, name: &str) -> Vec<(i128, String)> {
        self.ffmpeg(&format!("-copyts -i {name} -map 0:v:0 -fps_mode passthrough -enc_time_base -1 -f framemd5 list"));
        let list = String::from_utf8(self.read("list")).expect("UTF-8");
        let base = list.lines().find_map(|l| l.strip_prefix("#tb 0: ")).expect("a time base");
        let (num, den) = base.split_once('/').expect("a ratio");
        let num: i128 = num.parse().expect("a number");
        let den: i128 = den.parse().expect("a number");
        let lines = list.lines().filter(|l| !l.starts_with('#'));
        let read = |line: &str| {
            let fields: Vec<&str> = line.split(',').map(str::trim).collect();
            (fields[2].parse::<i128>().expect("pts") * num * 720_720_000 / den, fields[5].to_string())
        };
        lines.map(read).collect()
    }

    /// MD5 of an audio track's samples.
    pub fn samples(&self, name: &str, track: usize) -> String {
        self.ffmpeg(&format!("-i {name} -map 0:a:{track} -c:a pcm_s32le -f md5 sum"));
        String::from_utf8(self.read("sum")).expect("UTF-8")
    }

    /// Samples per channel of an audio track.
    pub fn count(&self, name: &str, track: usize) -> u64 {
        self.ffmpeg(&format!("-i {name} -map 0:a:{track} -ac 1 -c:a pcm_s16le -f s16le raw"));
        self.read("raw").len() as u64 / 2
    }

    /// A subtitle track as SubRip text, without shifting times.
    pub fn cues(&self, name: &str, track: usize) -> String {
        self.ffmpeg(&format!("-copyts -i {name} -map 0:s:{track} -f srt cues"));
        String::from_utf8(self.read("cues")).expect("UTF-8").replace('\r', "")
    }

    /// Returns ffprobe's output lines for `entries`.
    pub fn probe(&self, name: &str, entries: &str) -> Vec<String> {
        let args = ["-v", "error", "-show_entries", entries, "-of", "default=nw=1"];
        let output = Command::new("ffprobe").args(args).arg(self.path(name)).output().expect("ffprobe starts");
        String::from_utf8(output.stdout).expect("UTF-8").lines().map(String::from).collect()
    }

    pub fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        std::fs::write(self.path(name), bytes).expect("write test file");
    }

    /// Returns an audio track's start time in microseconds.
    pub fn audio_start_us(&self, name: &str, track: usize) -> i64 {
        let args = [
            "-v",
            "error",
            "-select_streams",
            &format!("a:{track}"),
            "-show_entries",
            "frame=pts_time",
            "-of",
            "csv=p=0",
        ];
        let output = Command::new("ffprobe").args(args).arg(self.path(name)).output().expect("ffprobe starts");
        let output = String::from_utf8(output.stdout).expect("UTF-8");
        let first = output.lines().next().expect("a frame").trim_end_matches(',');
        first.replace('.', "").parse().expect("a time")
    }
}

/// Runs a job through the conformance checks at each shard size, writes the output to `out` and returns the result.
pub fn transcode(dir: &MediaDir, source: &str, spec: Value, groupings: &[Option<u64>]) -> Value {
    let blobs = MemoryBlobs::default();
    let input = blobs.keep(&dir.read(source));
    let bench = bench(&blobs, input, spec, groupings);
    let document: Value = serde_json::from_slice(&bench.check()).expect("a document is JSON");
    let digest: Digest = document["output"]["digest"].as_str().expect("a digest").parse().expect("a digest");
    let output = blobs.get(&digest).expect("the output is kept");
    assert_eq!(document["output"]["bytes"], output.len());
    std::fs::write(dir.path("out"), output).expect("a file");
    document
}

pub fn bench<'a>(blobs: &'a MemoryBlobs, input: Digest, mut spec: Value, groupings: &[Option<u64>]) -> TestJob<'a> {
    spec["input"] = json!(input.to_string());
    TestJob {
        adapter: &Ffmpeg,
        spec,
        groupings: groupings.to_vec(),
        blobs,
        run: &|payload, host| ffmpeg::run(payload, &mut Standalone(host)),
    }
}

/// Returns the code and message of a job's failure, which must be one that is not retried on every agent.
pub fn failure(dir: &MediaDir, source: &str, spec: Value) -> (FailureCode, String) {
    let blobs = MemoryBlobs::default();
    let input = blobs.keep(&dir.read(source));
    let (code, detail) = bench(&blobs, input, spec, &[]).job(None, false).expect_err("the job fails");
    assert!(Ffmpeg.is_permanent(code), "{code}: {detail}");
    (code, detail)
}

pub fn warned(document: &Value, words: &str) -> bool {
    let warnings = document["warnings"].as_array().map(Vec::as_slice).unwrap_or_default();
    warnings.iter().any(|warning| warning.as_str().expect("a string").contains(words))
}
