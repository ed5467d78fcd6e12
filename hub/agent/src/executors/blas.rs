//! The `blas` executor, and the matrix multiplication that it shares with other kinds.

pub use forge_kernels::blas::{SimdGemm, run};
