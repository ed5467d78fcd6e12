//! `ffmpeg`: calls the `ffmpeg` and `ffprobe` found on `PATH`.
//!
//! Security: only numbers and names from fixed lists reach a command line. A tool runs in a scratch folder, which is
//! always removed; it reads no other files and no network, and is killed when the shard is cancelled.

mod discontinuities;
mod ffprobe;
mod frame_list;
mod output;
mod parts;
mod probe;
mod subtitles;
mod time_stamps;
mod tool;

use crate::capabilities::{cpu_class, ffmpeg_version_text};
use forge_adapters::encoding;
use forge_adapters::ffmpeg::stages::{Payload, Task};
use forge_kernels::host::{Host, Stop};
use std::sync::OnceLock;

/// Runs a shard.
///
/// # Errors
/// [`Stop`]; the codes for faulty inputs are listed in `forge_adapters::ffmpeg`.
pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let payload = Payload::decode(payload).ok_or(Stop::BadPayload)?;
    let Some(own_class) = agent_class() else {
        return Err(Stop::failed("ffmpeg-missing", "this agent finds no `ffmpeg` and `ffprobe` on its PATH"));
    };
    if !payload.agent_class.is_empty() && payload.agent_class != own_class {
        let detail = format!(
            "begun by agents of class {}, this one is {own_class}: require one `cpu_class`",
            payload.agent_class
        );
        return Err(Stop::failed(forge_event::ShardReportedFailed::OTHER_BUILD, detail));
    }
    match payload.task {
        Task::Probe { input, options } => probe::run(&input, &options, own_class, host),
        Task::Cells(task) => parts::run_cells(&task, host),
        Task::Audio { input, index, track } => parts::run_audio(&input, &index, &track, host),
        Task::Subtitles(task) => subtitles::run(&task, host),
        Task::Mux { index, parts, container } => output::mux(&index, &parts, container, host),
        Task::Check { output, expected } => {
            output::check(&output, &expected, &[], host)?;
            Ok(encoding::encode(&expected))
        }
        Task::CheckWithSubtitles { output, expected } => {
            output::check(&output, &expected.output, &expected.subtitles, host)?;
            Ok(encoding::encode(&expected))
        }
    }
}

/// Whether both tools are installed.
pub fn is_available() -> bool {
    agent_class().is_some()
}

/// The ffmpeg build and the CPU's instruction set, which determine the bytes of lossy encoders; `None` without the
/// tools.
pub fn agent_class() -> Option<&'static str> {
    static CLASS: OnceLock<Option<String>> = OnceLock::new();
    let find = || {
        let output = ffmpeg_version_text()?;
        let text = String::from_utf8_lossy(output);
        let version = text.split_whitespace().nth(2)?;
        let plain = |c: &char| c.is_ascii_alphanumeric() || "+-.:~_".contains(*c);
        let version: String = version.chars().filter(plain).take(64).collect();
        let build = &blake3::hash(output).to_hex()[..8];
        Some(format!("ffmpeg-{version}/{build}/{}/threads-1", cpu_class()))
    };
    CLASS.get_or_init(find).as_deref()
}
