//! Storage: the committed state, past states, log history, blobs and the node-local key-value store.

pub mod blobs;
pub mod committed;
pub mod history;
pub mod kv;
pub mod past;
