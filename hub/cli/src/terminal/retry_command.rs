//! The command line that repeats this command without applying any of its requests twice.

use super::output;

/// Returns the current command line with `idempotency_key`.
pub fn retry_command(idempotency_key: &str) -> String {
    command_line(std::env::args().skip(1), idempotency_key)
}

/// Rebuilds a command line, adding the idempotency key and removing the API key.
fn command_line(mut words: impl Iterator<Item = String>, idempotency_key: &str) -> String {
    let mut line = String::from("forge");
    let mut has_idempotency_key = false;
    // Stop at `--`. The words after it are the user's own command, which is appended unchanged below.
    while let Some(word) = words.next().filter(|word| word != "--") {
        // Leave out the API key, because the printed command may end up in logs.
        if word == "--key" {
            words.next();
        }
        if word == "--key" || word.starts_with("--key=") {
            continue;
        }
        has_idempotency_key |= word.starts_with("--idempotency-key");
        line.push(' ');
        line.push_str(&output::shell_word(&word));
    }
    if !has_idempotency_key {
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
    }
}
