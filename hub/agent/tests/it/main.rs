//! Tests of the agent with real processes and connections.

#[cfg(target_os = "linux")]
mod accelerators;
mod ffmpeg;
mod sandbox;
mod sessions;
mod standalone;
