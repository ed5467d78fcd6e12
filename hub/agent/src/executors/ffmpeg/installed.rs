//! Finds and tests the ffmpeg on this machine, which may be installed, upgraded or removed while the agent runs.

use super::tool;
use crate::machine::stamp::{Memo, RETRY_INTERVAL};
use crate::machine::{Finding, cpu_class};
use crate::runner::{self, SandboxPolicy, on_path};
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use std::path::Path;
use std::sync::Arc;

/// A build of `ffmpeg` and `ffprobe` that runs in the sandbox.
#[derive(Debug)]
pub struct Build {
    /// The output of `ffmpeg -version`.
    pub version_text: String,
    /// Identifies the build and the CPU's instruction set, which together determine the output of lossy encoders.
    pub class: String,
    /// The demuxers of self-contained formats, separated by commas.
    pub demuxers: String,
}

/// Why this machine has no usable ffmpeg.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Missing {
    #[error("ffmpeg is not on the PATH")]
    NotInstalled,
    #[error("ffmpeg does not run in the sandbox: {0}")]
    Broken(String),
}

impl From<Missing> for Stop {
    fn from(missing: Missing) -> Stop {
        Stop::failed(FailureCode::FfmpegMissing, missing.to_string())
    }
}

impl From<Stop> for Missing {
    fn from(stop: Stop) -> Missing {
        match stop {
            Stop::Failed { detail, .. } => Missing::Broken(detail),
            other => Missing::Broken(format!("{other:?}")),
        }
    }
}

/// Returns the build (version and configuration) of ffmpeg that is currently installed on this machine.
///
/// # Errors
/// If ffmpeg is not installed, or does not run in the sandbox.
pub fn build(policy: &SandboxPolicy) -> Result<Arc<Build>, Missing> {
    try_in(&crate::machine::temp_dir(), policy)
}

/// Tests `ffmpeg` and `ffprobe` by running them in `folder`. The result is cached for all agents of this process.
fn try_in(folder: &Path, policy: &SandboxPolicy) -> Result<Arc<Build>, Missing> {
    static BUILD: Memo<Result<Arc<Build>, Missing>> = Memo::empty();
    let search_path = std::env::var("PATH").unwrap_or_default();
    let programs = Vec::from_iter(["ffmpeg", "ffprobe"].into_iter().flat_map(|name| on_path(name, &search_path)));
    if programs.is_empty() {
        return Err(Missing::NotInstalled);
    }
    runner::sandbox(folder, policy)?;
    let probe = || {
        let demuxers = self_contained_demuxers(&tool::query("ffprobe", "-v error -demuxers", folder, policy)?);
        let version_text = tool::query("ffmpeg", "-version", folder, policy)?;
        let is_plain = |c: &char| c.is_ascii_alphanumeric() || "+-.:~_".contains(*c);
        let version: String =
            version_text.split_whitespace().nth(2).unwrap_or("").chars().filter(is_plain).take(64).collect();
        let hash = &blake3::hash(version_text.as_bytes()).to_hex()[..8];
        let class = format!("ffmpeg-{version}/{hash}/{}/threads-1", cpu_class());
        Ok(Arc::new(Build { version_text, class, demuxers }))
    };

    // A cached success is reused while the programs are unchanged, and a failure only for `RETRY_INTERVAL`.
    BUILD.get(&programs, |build, age| build.is_ok() || age < RETRY_INTERVAL, probe)
}

/// Reports whether ffmpeg is installed and runs in the sandbox. If so, adds three names to the `software` that the
/// agent offers: `ffmpeg`, its version (`ffmpeg-5.1`) and its exact build
/// (`ffmpeg/5.1.9-0+deb12u1/3c5d0a1f/avx2/threads-1`).
pub fn examine(scratch: &Path, policy: &SandboxPolicy, software: &mut Vec<String>) -> Finding {
    match try_in(scratch, policy) {
        Ok(build) => {
            let version = version_in(&build.version_text);
            software.push("ffmpeg".into());
            software.extend(version.iter().map(|version| format!("ffmpeg-{version}")));
            // Offer the exact build too. Different builds encode to different bytes, so the hub lets only agents with
            // the same build spot-check each other's videos.
            software.push(build.class.replacen('-', "/", 1));
            Finding::ok(format!("ffmpeg {} runs in the sandbox", version.as_deref().unwrap_or("(unknown version)")))
        }
        Err(missing @ Missing::NotInstalled) => Finding::note(missing.to_string(), "install ffmpeg to run video jobs"),
        Err(broken) => Finding::warning(
            broken.to_string(),
            "to run video jobs, install both ffmpeg and ffprobe, and grant their libraries with --sandbox-read",
        ),
    }
}

/// Extracts the self-contained demuxers from the output of `ffprobe -demuxers`, and separates them by commas.
fn self_contained_demuxers(table: &str) -> String {
    // After the legend, each row has flags, a name and a description.
    let rows = table.lines().skip_while(|line| !line.trim().starts_with("--")).skip(1);
    let names = rows.filter_map(|row| row.split_whitespace().find(|word| !["D", "DE", "d"].contains(word)));
    Vec::from_iter(names.filter(|name| tool::is_self_contained(name))).join(",")
}

/// Extracts `5.1` from `ffmpeg version 5.1.9-0+deb12u1 Copyright …`.
fn version_in(text: &str) -> Option<String> {
    let word = text.strip_prefix("ffmpeg version ")?.split_whitespace().next()?.trim_start_matches('n');
    let mut numbers = word.split(['.', '-']);
    let major = numbers.next()?.parse::<u32>().ok()?;
    let minor = numbers.next()?.parse::<u32>().ok()?;
    Some(format!("{major}.{minor}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ffmpeg_versions_are_parsed() {
        assert_eq!(version_in("ffmpeg version 5.1.9-0+deb12u1 Copyright (c)").as_deref(), Some("5.1"));
        assert_eq!(version_in("ffmpeg version n7.0 Copyright (c)").as_deref(), Some("7.0"));
        assert_eq!(version_in("ffmpeg version N-113 Copyright"), None);
    }
}
