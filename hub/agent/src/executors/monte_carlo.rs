//! Runs a `monte_carlo` shard on the agent's GPUs if that pays, and otherwise on a CPU.

use crate::attempt::{AgentHost, Attempt};
use forge_adapters::monte_carlo::payload::Payload;
use forge_event::GpuUse;
use forge_kernels::host::Stop;
use forge_kernels::monte_carlo::{self, gpu};

pub fn run(payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
    if let Some(gpus) = host.attempt().map(Attempt::accelerators)
        && gpus.state() == Some(GpuUse::Used)
        && Payload::decode(payload).is_some_and(|payload| gpu::is_worthwhile(&payload))
    {
        return gpu::run(payload, host, &*gpus);
    }
    monte_carlo::run(payload, host)
}
