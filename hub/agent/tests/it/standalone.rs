//! Running an executor outside an agent, on the host of a conformance test.

use forge_agent::attempt::{AgentHost, Attempt};
use forge_event::Resources;
use forge_kernels::host::{Host, Stop};
use forge_projections::adapter::Blobs;

/// A host that has no attempt.
pub struct Standalone<'a>(pub &'a mut dyn Host);

impl Host for Standalone<'_> {
    fn progress(&mut self, done: u64, total: u64) -> Result<(), Stop> {
        self.0.progress(done, total)
    }

    fn blobs(&self) -> &dyn Blobs {
        self.0.blobs()
    }

    fn resources(&self) -> Resources {
        self.0.resources()
    }
}

impl AgentHost for Standalone<'_> {
    fn attempt(&self) -> Option<&Attempt> {
        None
    }
}
