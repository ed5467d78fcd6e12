//! Reads an export from disk with bounded memory.

use crate::terminal::fail::{Failure, OTHER, VERIFICATION};
use forge_hub::node::exported;
use forge_projections::replay::Verifier;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Feeds the exported log in the file at `path` to `verifier`. Returns `true` if verification can continue with a
/// following export, and `false` if it has stopped, for example at a fault.
///
/// # Errors
/// If the file cannot be read, has an unsupported format, or contains a corrupt snapshot.
pub fn replay(verifier: &mut Verifier<'_>, path: &Path) -> Result<bool, Failure> {
    if is_json(path) {
        let detail = format!(
            "{} is a JSON export, which cannot be verified; only a binary export (an archive) can",
            path.display()
        );
        return Err(Failure::usage(detail).with_fix("export an archive with `forge audit export all.forge`").with_fix(
            "to verify the archive and also get JSON, run `forge audit verify all.forge --write-json all.ndjson`",
        ));
    }
    File::open(path).and_then(|file| exported::replay(verifier, file)).map_err(|error| failure(path, &error))
}

/// Returns whether a file starts like JSON, which no archive does. A pipe is not examined, as that would consume it.
pub fn is_json(path: &Path) -> bool {
    let mut start = [0; 2];
    let is_read = path.is_file() && File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok();
    is_read && matches!(start, [b'{' | b'[', b'"' | b'{' | b'\n' | b'\r' | b' '])
}

pub fn failure(path: &Path, error: &io::Error) -> Failure {
    let path = path.display();
    match error.kind() {
        io::ErrorKind::Unsupported => Failure::new(OTHER, "unsupported_format", format!("{path}: {error}")),
        io::ErrorKind::InvalidData => Failure::new(VERIFICATION, "unverified", format!("{path}: {error}")),
        _ => Failure::new(OTHER, "unreadable", format!("failed to read {path}: {error}")),
    }
}
