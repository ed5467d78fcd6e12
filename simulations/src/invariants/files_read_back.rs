//! As long as failures stay within what the cluster has said it tolerates, every acknowledged file reads back correctly.

use super::{Invariant, Observation, ensure};

pub struct FilesReadBack;

impl Invariant for FilesReadBack {
    fn name(&self) -> &'static str {
        "files_read_back"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::FileRead { node, digest, expected, read } = observation else { return Ok(()) };
        let read = read.as_ref().map_err(|error| format!("n{node}: {error}"))?;
        ensure(read == expected, || format!("n{node} served wrong bytes of {digest}"))
    }
}
