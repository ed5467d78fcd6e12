//! The files that one job passes on to another.

use alloc::string::String;
use forge_event::Digest;

/// An output file of a job: `bytes` bytes of a blob, starting at `offset`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JobFile {
    /// A relative path, with `/` between its components.
    pub path: String,
    pub digest: Digest,
    pub offset: u64,
    pub bytes: u64,
    pub is_executable: bool,
}
