//! Executor for the `ffmpeg` kind. Runs the `ffmpeg` and `ffprobe` binaries found on `PATH`.
//!
//! The only values from a client that reach a command line are numbers and validated
//! [words](forge_adapters::ffmpeg::codec::Word). Each process runs in the sandbox, in a scratch directory that contains
//! its only inputs.

mod clip;
mod cuts;
mod encode;
mod ffprobe;
mod findings;
mod index;
mod installed;
mod losses;
mod mux;
mod packets;
mod probe;
mod rate;
mod timestamps;
mod tool;
mod tracks;
mod video;

use crate::attempt::AgentHost;
use forge_adapters::ffmpeg::outline::Outline;
use forge_adapters::ffmpeg::spec::Spec;
use forge_adapters::ffmpeg::stages::{FINISHED, Operation, Payload, ProbeResult};
use forge_kernels::host::Stop;

pub(crate) use installed::examine;

/// Runs a shard.
///
/// # Errors
/// Fails if the shard is cancelled or ffmpeg fails. `forge_adapters::ffmpeg` lists the codes for bad inputs.
pub fn run(payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
    let payload = Payload::decode(payload).ok_or(Stop::BadPayload)?;
    let spec: Spec = serde_json::from_slice(&payload.spec).map_err(|_| Stop::BadPayload)?;
    let build = installed::build(&super::policy_of(host))?;
    match payload.operation {
        Operation::Probe => probe::run(&spec, &build, host),
        Operation::Analyse { probed, segments } => {
            encode::analyse(&spec, &outline(&probed, host)?, &probed, &segments, host)
        }
        Operation::Encode { probed, segments, bitrate_max } => {
            encode::run(&spec, &outline(&probed, host)?, &probed, &segments, bitrate_max, host)
        }
        Operation::Mux { probed, files } => mux::run(&spec, &outline(&probed, host)?, &probed, &files, host),
        Operation::Finish => Ok(FINISHED.to_vec()),
    }
}

/// Reads and validates the outline: the probe stage's description of the video, which another agent may have written.
fn outline(probed: &ProbeResult, host: &dyn AgentHost) -> Result<Outline, Stop> {
    let outline = Outline::read(&probed.outline, host.blobs())?;
    outline.filter(|outline| tool::is_self_contained(outline.demuxer.as_str())).ok_or(Stop::BadPayload)
}

/// Whether both `ffmpeg` and `ffprobe` are installed, and run in the sandbox.
pub fn is_available() -> bool {
    installed::build(&crate::runner::SandboxPolicy::default()).is_ok()
}
