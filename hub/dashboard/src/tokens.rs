//! Random tokens that stand for an API key, which itself never goes into a URL or a cookie.
//!
//! They live in the node's memory, so logging in and out works without a quorum, and a restart ends them all.

use forge_api::key;
use forge_event::{Digest, KeyId, Timestamp};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of tokens, in all and for one API key. Adding another evicts the oldest.
const TOKENS_MAX: usize = 4096;
const TOKENS_PER_KEY_MAX: usize = 32;

#[derive(Debug, Default)]
pub struct Tokens(Mutex<Vec<Entry>>);

#[derive(Clone, Debug)]
pub struct Entry {
    /// The token's digest, which protects lookups from timing attacks.
    digest: Digest,
    owner: Option<KeyId>,
    pub key: String,
    pub expires_at: Option<Timestamp>,
}

impl Tokens {
    fn entries(&self) -> MutexGuard<'_, Vec<Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a new token. `secret` must be random.
    pub fn add(&self, secret: [u8; 16], key: &str, expires_at: Option<Timestamp>) -> String {
        let mut entries = self.entries();
        let owner = key::parse(key).ok().map(|key| key.id);
        let own = Vec::from_iter((0..entries.len()).filter(|at| entries[*at].owner == owner));
        if own.len() >= TOKENS_PER_KEY_MAX {
            entries.remove(own[0]);
        } else if entries.len() >= TOKENS_MAX {
            entries.remove(0);
        }
        let token = format!("{:032x}", u128::from_be_bytes(secret));
        entries.push(Entry { digest: Digest::of(token.as_bytes()), owner, key: key.into(), expires_at });
        token
    }

    pub fn get(&self, token: &str, now: Timestamp) -> Option<Entry> {
        let mut entries = self.entries();
        let digest = Digest::of(token.as_bytes());
        entries.retain(|entry| entry.expires_at.is_none_or(|end| now < end));
        entries.iter().find(|entry| entry.digest == digest).cloned()
    }

    pub fn remove(&self, token: &str) -> Option<Entry> {
        let digest = Digest::of(token.as_bytes());
        self.entries().extract_if(.., |entry| entry.digest == digest).next()
    }
}
