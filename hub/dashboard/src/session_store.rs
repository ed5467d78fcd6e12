//! The sessions of logged-in browsers, which outlast a restart of the node.
//!
//! Each stored API key is encrypted with its session's token, which only the browser has. The files are therefore
//! useless to someone who reads the node's disk.

use crate::tokens::{self, Tokens};
use forge_api::key::{self, ApiKey};
use forge_event::{Digest, Timestamp};
use std::path::PathBuf;

/// A prefix for hashing a session token into the one-time pad that encrypts its API key. It makes the pad differ from
/// the token's plain digest, which is stored on disk.
const PAD_CONTEXT: &str = "forge-hub dashboard session pad v1";

pub struct SessionStore(Tokens);

impl SessionStore {
    /// Loads the login sessions that are stored in `dir`. If `dir` is `None`, sessions are kept only in memory.
    pub fn open(dir: Option<PathBuf>) -> SessionStore {
        SessionStore(dir.map(Tokens::open).unwrap_or_default())
    }

    /// Starts a session and returns its token. `secret` must be random.
    pub fn add(&self, secret: [u8; 16], key: ApiKey, expires_at: Timestamp) -> String {
        let encrypted = apply_pad(key, &tokens::spell(secret));
        self.0.add(secret, &encrypted, Some(expires_at))
    }

    /// Returns the API key of a session that has not ended.
    pub fn key(&self, token: &str, now: Timestamp) -> Option<String> {
        let entry = self.0.get(token, now)?;
        let encrypted = key::parse(&entry.key).ok()?;
        Some(apply_pad(encrypted, token))
    }

    pub fn remove(&self, token: &str) {
        self.0.remove(token);
    }
}

/// Encrypts or decrypts an API key's secret by XOR with a pad that is derived from the session `token`. The result is
/// formatted as an API key with the same ID.
fn apply_pad(mut key: ApiKey, token: &str) -> String {
    let pad = Digest::of(format!("{PAD_CONTEXT} {token}").as_bytes());
    for (byte, mask) in key.secret.iter_mut().zip(pad.0) {
        *byte ^= mask;
    }
    key::compose("session", key.id, &key.secret)
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::KeyId;
    use std::fs;

    #[test]
    fn session_and_logout_outlast_a_restart_with_no_secret_on_disk() {
        let dir = std::env::temp_dir().join(format!("forge-sessions-{}", rand::random::<u64>()));
        let restart = || SessionStore::open(Some(dir.clone()));
        let original = ApiKey { id: KeyId(1), secret: [7; key::SECRET_BYTES] };
        let token = restart().add([1; 16], original.clone(), Timestamp(10));
        assert_eq!(restart().key(&token, Timestamp(10)), None);
        let found = restart().key(&token, Timestamp(9)).expect("the session exists");
        assert_eq!(key::parse(&found), Ok(original));

        let stored = fs::read_to_string(dir.join(Digest::of(token.as_bytes()).hex())).expect("read the session");
        assert!(!stored.contains(&found) && !stored.contains(&token), "{stored}");

        restart().remove(&token);
        assert_eq!(restart().key(&token, Timestamp(9)), None);
        fs::remove_dir(&dir).expect("the directory is empty");
    }
}
