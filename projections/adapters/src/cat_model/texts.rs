//! A list of strings, such as warnings or group labels, that is stored in a blob. This keeps the strings out of plans
//! and results, and therefore out of the log.

use alloc::string::String;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};
use serde::{Deserialize, Serialize};

/// The terminator of each string in the blob. No string contains it, because the CSV parser rejects files that do.
pub const END: char = '\0';
/// Maximum size of one text.
const TEXT_BYTES_MAX: usize = 4096;

/// Describes a blob that holds a list of strings, such as warnings or group labels: its digest, the number of strings
/// and its size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Texts {
    pub blob: Digest,
    pub count: u32,
    pub bytes: u64,
}

impl Texts {
    /// Describes `joined`, in which each text is followed by [`END`], given the blob that holds it.
    pub fn new(blob: Digest, joined: &str) -> Texts {
        Texts { blob, count: joined.matches(END).count() as u32, bytes: joined.len() as u64 }
    }

    /// Returns whether the blob matches this description.
    ///
    /// # Errors
    /// Fails if the blob cannot be read.
    pub fn is_intact(&self, blobs: &dyn Blobs) -> Result<bool, Fault> {
        if blobs.bytes(&self.blob)? != self.bytes {
            return Ok(false);
        }
        let Ok(joined) = String::from_utf8(blobs.whole(&self.blob, self.bytes)?) else { return Ok(false) };
        let are_short = joined.split(END).all(|text| text.len() <= TEXT_BYTES_MAX);
        Ok(are_short && joined.ends_with(END) && Texts::new(self.blob, &joined) == *self)
    }

    /// Reads the texts, each followed by [`END`].
    ///
    /// # Errors
    /// Fails if the blob cannot be read.
    pub fn read(&self, blobs: &dyn Blobs) -> Result<String, Fault> {
        String::from_utf8(blobs.whole(&self.blob, self.bytes)?).map_err(|_| {
            Fault::new(FailureCode::BlobUnreadable, "the blob with the job's warnings or group labels is not UTF-8")
        })
    }
}
