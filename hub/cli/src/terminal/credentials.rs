//! Hides printed credentials from the machine's other users when output is redirected to a file, as in `forge hub start
//! 2> log`.

use rustix::fs::{FileType, Mode, fchmod, fstat};
use std::io;
use std::os::fd::AsFd;

/// The prefixes of enrolment tokens, cluster secrets, invitations, API keys and join tokens.
const PREFIXES: [&str; 5] = ["fa_", "fc_", "fi_", "fk_", "fn_"];
/// Every credential is at least this long, unlike the placeholders in help texts.
const CREDENTIAL_BYTES_MIN: usize = 50;
const LOGIN_LINK: &str = "/login?once=";

/// Restricts `stream` to its owner if it is a world-readable file, and `text` contains a credential. A file that only
/// its group can read may be meant for a service, and keeps its mode.
pub(super) fn protect(stream: impl AsFd, text: &str) -> io::Result<()> {
    if !has_credential(text) {
        return Ok(());
    }
    let raw_mode = fstat(&stream)?.st_mode;
    let mode = Mode::from_raw_mode(raw_mode);
    if FileType::from_raw_mode(raw_mode) == FileType::RegularFile && mode.contains(Mode::ROTH) {
        fchmod(&stream, mode & Mode::RWXU)?;
    }
    Ok(())
}

fn has_credential(text: &str) -> bool {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '-' | '.');
    let has_prefix = |word: &str| PREFIXES.into_iter().any(|prefix| word.starts_with(prefix));
    let mut words = text.split(is_separator);
    text.contains(LOGIN_LINK) || words.any(|word| word.len() >= CREDENTIAL_BYTES_MIN && has_prefix(word))
}

#[cfg(test)]
mod tests {
    use super::protect;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn only_files_with_credentials_become_private() {
        let cases = [
            ("FORGE_AGENT_TOKEN=fa_SECRET forge agent run", 0o600),
            ("FORGE_INVITATION=fi_SECRET forge join", 0o600),
            (r#"{"key":"fk_a.b_k9_SECRET"}"#, 0o600),
            ("--join fn_SECRET", 0o600),
            ("http://localhost/login?once=7c", 0o600),
            ("FORGE_AGENT_TOKEN=fa_… forge agent run", 0o644),
            ("sofa_SECRET", 0o644),
        ];
        for (text, expected) in cases {
            let file = tempfile::tempfile().expect("a file");
            file.set_permissions(Permissions::from_mode(0o644)).expect("the file is ours");
            protect(&file, &text.replace("SECRET", &"x".repeat(49))).expect("the file is ours");
            assert_eq!(file.metadata().expect("a file").permissions().mode() & 0o777, expected, "{text}");
        }
    }
}
