//! Storage: blobs, past states, the scrubber and the node-local key-value store.

pub mod backup;
pub mod blobs;
pub mod earlier;
pub mod job_records;
pub mod kv;
pub mod past;
pub mod prune;
pub mod scrub;
