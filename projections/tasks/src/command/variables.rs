//! The values of a job's environment variables, which are kept out of the log.
//!
//! In a recorded spec, each value of `env` is [`HIDDEN`], and `env_values` names a private blob with the real ones.

use alloc::collections::BTreeMap;
use alloc::string::String;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{Digest, FailureCode};
use forge_spec::encoding;
use serde::{Deserialize, Serialize};

/// The placeholder for an environment variable's value in a recorded spec.
pub const HIDDEN: &str = "<hidden>";

/// The contents of the private blob that holds a job's environment variables.
#[derive(Serialize, Deserialize)]
pub struct Variables {
    /// Prevents anyone who sees the blob's digest from checking guesses of the values against it.
    pub salt: Digest,
    pub env: BTreeMap<String, String>,
}

/// Puts the real values into `env`, if they are in a blob.
///
/// # Errors
/// Any error from `blobs`, or `bad_payload`.
pub fn reveal(env: &mut BTreeMap<String, String>, values: Option<Digest>, blobs: &dyn Blobs) -> Result<(), Fault> {
    let Some(digest) = values else { return Ok(()) };
    let stored: Option<Variables> = encoding::decode(&blobs.whole(&digest, INLINE_BYTES_MAX as u64)?);
    let stored = stored.filter(|stored| stored.env.keys().eq(env.keys()));
    *env = stored
        .ok_or_else(|| {
            Fault::new(
                FailureCode::BadPayload,
                "the blob `env_values` does not hold the values of exactly the variables in the spec's `env`",
            )
        })?
        .env;
    Ok(())
}
