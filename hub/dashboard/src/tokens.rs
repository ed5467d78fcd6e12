//! Random tokens that stand for an API key, which itself never goes into a URL or a cookie.
//!
//! Each node has its own tokens, which are not replicated, so logging in and out works without a quorum.

use forge_api::key;
use forge_event::digest::unhex;
use forge_event::{Digest, KeyId, Timestamp};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of login tokens on a node. `TOKENS_PER_KEY_MAX` is the limit for one API key. At either limit, adding
/// a token evicts the oldest.
const TOKENS_MAX: usize = 4096;
const TOKENS_PER_KEY_MAX: usize = 32;

#[derive(Debug, Default)]
pub struct Tokens {
    /// The tokens, oldest first.
    entries: Mutex<Vec<Entry>>,
    /// The directory of saved tokens. Each has its own file, so that removing it works on a full disk.
    dir: Option<PathBuf>,
}

#[derive(Clone, Debug)]
pub struct Entry {
    /// The token's digest, which protects lookups from timing attacks.
    digest: Digest,
    owner: Option<KeyId>,
    pub key: String,
    pub expires_at: Option<Timestamp>,
}

impl Entry {
    /// Reads a saved token, unless its file is damaged. The file is named after the token's digest, and contains
    /// `EXPIRY KEY`.
    fn read(path: &Path) -> Option<Entry> {
        let digest = Digest(unhex(path.file_name()?.to_str()?)?);
        let text = fs::read_to_string(path).ok()?;
        let (expires_at, key) = text.split_once(' ')?;
        let expires_at = Some(Timestamp(expires_at.parse().ok()?));
        let owner = Some(key::parse(key).ok()?.id);
        Some(Entry { digest, owner, key: key.into(), expires_at })
    }
}

/// Formats a random secret as a token of 32 hex digits.
pub fn spell(secret: [u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(secret))
}

impl Tokens {
    /// Loads the tokens that are saved in `dir`. New tokens that have an expiry time are saved there too. Their API
    /// keys are written as they are given, so the caller has to encrypt them first.
    pub fn open(dir: PathBuf) -> Tokens {
        let mut entries = Vec::new();
        if let Ok(files) = fs::read_dir(&dir) {
            entries.extend(files.flatten().filter_map(|file| Entry::read(&file.path())));
        }
        entries.sort_by_key(|entry| entry.expires_at);
        Tokens { entries: Mutex::new(entries), dir: Some(dir) }
    }

    /// Writes a token to its file, if there is a directory and the token expires.
    fn save(&self, entry: &Entry) {
        if let Some(dir) = &self.dir
            && let Some(expires_at) = entry.expires_at
        {
            // Logging in has to work on a full disk. The token then lasts until the node restarts.
            let _ = fs::create_dir_all(dir);
            let _ = fs::write(dir.join(entry.digest.hex()), format!("{} {}", expires_at.0, entry.key));
        }
    }

    fn erase(&self, entry: &Entry) {
        if let Some(dir) = &self.dir {
            // The file is missing if it could not be saved.
            let _ = fs::remove_file(dir.join(entry.digest.hex()));
        }
    }

    fn entries(&self) -> MutexGuard<'_, Vec<Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a new token that stands for `key`. `secret` must be random.
    pub fn add(&self, secret: [u8; 16], key: &str, expires_at: Option<Timestamp>) -> String {
        let mut entries = self.entries();
        let owner = key::parse(key).ok().map(|key| key.id);
        let positions_of_key = Vec::from_iter((0..entries.len()).filter(|position| entries[*position].owner == owner));
        // At either limit, make room by dropping the oldest token: of this key, or of all keys.
        if positions_of_key.len() >= TOKENS_PER_KEY_MAX {
            self.erase(&entries.remove(positions_of_key[0]));
        } else if entries.len() >= TOKENS_MAX {
            self.erase(&entries.remove(0));
        }

        let token = spell(secret);
        let entry = Entry { digest: Digest::of(token.as_bytes()), owner, key: key.into(), expires_at };
        self.save(&entry);
        entries.push(entry);
        token
    }

    /// Returns a token's entry, unless it has expired. An expired entry is kept until it is evicted, since the clock
    /// may be wrong.
    pub fn get(&self, token: &str, now: Timestamp) -> Option<Entry> {
        let digest = Digest::of(token.as_bytes());
        let found = self.entries().iter().find(|entry| entry.digest == digest).cloned();
        found.filter(|entry| entry.expires_at.is_none_or(|end| now < end))
    }

    /// Revokes a token and returns its entry, even if it has expired.
    pub fn remove(&self, token: &str) -> Option<Entry> {
        let digest = Digest::of(token.as_bytes());
        let entry = self.entries().extract_if(.., |entry| entry.digest == digest).next()?;
        self.erase(&entry);
        Some(entry)
    }
}
