//! Tests of the agent with real processes and connections.

mod ffmpeg;
mod sandbox;
mod sessions;
mod standalone;
