//! Reads an export from disk with bounded memory.

use crate::terminal::fail::{Failure, OTHER, VERIFICATION};
use forge_hub::node::exported;
use forge_projections::replay::Verifier;
use std::fs::File;
use std::io;
use std::path::Path;

/// Passes an export to `verifier`, and returns whether another could follow.
///
/// # Errors
/// If the file cannot be read, has an unsupported format, or contains a corrupt snapshot.
pub fn replay(verifier: &mut Verifier<'_>, path: &Path) -> Result<bool, Failure> {
    File::open(path).and_then(|file| exported::replay(verifier, file)).map_err(|error| failure(path, &error))
}

pub fn failure(path: &Path, error: &io::Error) -> Failure {
    let path = path.display();
    match error.kind() {
        io::ErrorKind::Unsupported => Failure::new(OTHER, "unsupported_format", format!("{path}: {error}")),
        io::ErrorKind::InvalidData => Failure::new(VERIFICATION, "unverified", format!("{path}: {error}")),
        _ => Failure::new(OTHER, "unreadable", format!("failed to read {path}: {error}")),
    }
}
