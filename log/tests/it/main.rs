//! Tests of the replicated log through its public interface.

mod cluster;
mod deterministic;
mod machine;
