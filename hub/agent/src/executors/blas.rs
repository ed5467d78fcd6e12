//! The `blas` executor.

use forge_kernels::host::{Host, Stop};

pub use forge_kernels::blas::SimdGemm;

/// Runs a shard.
///
/// # Errors
/// See [`forge_kernels::blas::run_with`].
pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    forge_kernels::blas::run_with(payload, host, &SimdGemm::default())
}
