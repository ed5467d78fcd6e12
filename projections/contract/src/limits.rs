//! Limits that are enforced in two places: when a request is validated, and again by the hub's state machine.

use forge_event::limits::NAME_BYTES_MAX;

/// The allowed range of the retention period, after which finished jobs are deleted, in milliseconds.
pub const RETENTION_MS: core::ops::RangeInclusive<u64> = 1000..=36_500 * 86_400_000;

/// Maximum number of providers that have to agree in `quorum` mode.
pub const QUORUM_COPIES_MAX: u8 = 9;

/// Default quota for a project's concurrent uploads to one node.
pub const UPLOADS_MAX: u32 = 64;

/// Returns whether `path` is `.`, or a relative path that cannot leave the folder that it starts from.
pub fn is_dependency_folder(path: &str) -> bool {
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && !name.contains(char::is_control);
    path == "." || (path.len() <= NAME_BYTES_MAX && path.split('/').all(is_name))
}
