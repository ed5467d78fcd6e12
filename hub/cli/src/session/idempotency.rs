//! Idempotency keys, which let a whole command be retried without applying any of its requests twice.

use crate::terminal::output;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The idempotency keys of one command. All are derived from the first, so reusing it reproduces them all.
pub struct IdempotencyKeys {
    first: String,
    used: AtomicUsize,
}

impl IdempotencyKeys {
    /// Starts from the value of `--idempotency-key`, or from a random key.
    pub fn new(given: Option<String>) -> IdempotencyKeys {
        let random = || forge_event::digest::hex(&rand::random::<[u8; 16]>());
        IdempotencyKeys { first: given.unwrap_or_else(random), used: 0.into() }
    }

    pub fn first(&self) -> &str {
        &self.first
    }

    /// Returns the key for the next request.
    pub fn next(&self) -> String {
        match self.used.fetch_add(1, Ordering::Relaxed) {
            0 => self.first.clone(),
            n => format!("{}.{n}", self.first),
        }
    }

    /// Returns a command line that safely retries the current command.
    pub fn retry_command(&self) -> String {
        command_line(std::env::args().skip(1), &self.first)
    }
}

/// Rebuilds a command line, adding the idempotency key and removing the API key.
fn command_line(mut words: impl Iterator<Item = String>, idempotency_key: &str) -> String {
    let (mut line, mut given) = (String::from("forge"), false);
    // What follows `--` belongs to the program of `forge run`.
    while let Some(word) = words.next().filter(|word| word != "--") {
        // The output may end up in logs.
        if word == "--key" {
            words.next();
        }
        if word == "--key" || word.starts_with("--key=") {
            continue;
        }
        given |= word.starts_with("--idempotency-key");
        line.push(' ');
        line.push_str(&output::shell_word(&word));
    }
    if !given {
        line += &format!(" --idempotency-key {idempotency_key}");
    }
    match output::join(words, " ", |word| output::shell_word(&word).into_owned()) {
        command if command.is_empty() => line,
        command => format!("{line} -- {command}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_command_has_the_idempotency_key_but_no_api_key() {
        let line = |words: &[&str]| command_line(words.iter().map(|w| w.to_string()), "K");
        assert_eq!(
            line(&["submit", "null", "shards=3", "--name", "it's mine", "--key", "fk_secret", "--key=fk_secret"]),
            r"forge submit null shards=3 --name 'it'\''s mine' --idempotency-key K"
        );
        assert_eq!(line(&["submit", "--idempotency-key", "K"]), "forge submit --idempotency-key K");
        assert_eq!(line(&["run", "--", "sort", "--key", "2"]), "forge run --idempotency-key K -- sort --key 2");
        let keys = IdempotencyKeys::new(Some("K".into()));
        assert_eq!([keys.next(), keys.next(), keys.next()], ["K", "K.1", "K.2"]);
    }

    #[test]
    fn random_keys_differ() {
        assert_ne!(IdempotencyKeys::new(None).first(), IdempotencyKeys::new(None).first());
    }
}
