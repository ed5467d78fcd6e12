//! Turns the peak memory of a shard's computation into the resources that the shard reserves on an agent.

use forge_contract::adapter::UNRESERVED_BYTES_MAX;
use forge_event::Resources;

/// A shard that needs less memory than this reserves none.
const RESERVED_BYTES_MIN: u64 = 32 << 20;

/// Returns the resources of a single-threaded shard, given the size of the buffers that grow with its input.
pub fn shard_resources(buffer_bytes: u64) -> Resources {
    let bytes = buffer_bytes.saturating_add(UNRESERVED_BYTES_MAX);
    Resources::one_cpu(if bytes < RESERVED_BYTES_MIN { 0 } else { bytes })
}
