//! Recognises credential files and version-control folders, which the CLI and the agent must not upload by accident.
//!
//! `docs/reference/private-files.md` lists them. Tests compare that page with this module and with the Python client.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Names that mark the folder that contains them as a virtual environment or a cache. Such a folder is neither uploaded
/// with a job's inputs, nor returned with its outputs.
pub const GENERATED_MARKERS: [&str; 3] = ["pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"];
/// The folders of version control systems. In a submodule or a worktree, `.git` is a file.
const VERSION_CONTROL: [&str; 5] = [".bzr", ".git", ".hg", ".jj", ".svn"];

/// Path suffixes of well-known credentials. Only those with a final slash match folders, because a folder named `.env`
/// is a virtual environment.
pub const CREDENTIALS: [&str; 27] = [
    ".env",
    ".env.local",
    ".envrc",
    ".git-credentials",
    ".netrc",
    ".npmrc",
    ".pgpass",
    ".pypirc",
    ".s3cfg",
    "id_dsa",
    "id_ecdsa",
    "id_ed25519",
    "id_rsa",
    ".cache/huggingface/token",
    ".cargo/credentials.toml",
    ".docker/config.json",
    ".aws/",
    ".azure/",
    ".gnupg/",
    ".kube/",
    ".ssh/",
    ".config/gcloud/",
    ".config/gh/",
    ".config/rclone/",
    ".config/forge/",
    ".forge-dev/",
    ".local/share/forge/hub/",
];

/// File extensions that suggest that a file holds a secret. `SECRET_WORDS` has the words in a file name that do so.
const SECRET_EXTENSIONS: [&str; 11] =
    ["env", "jks", "kdbx", "key", "keytab", "p12", "pem", "pfx", "ppk", "tfstate", "tfvars"];
const SECRET_WORDS: [&str; 8] =
    ["accesskey", "apikey", "credential", "kagglejson", "kubeconfig", "password", "rootkey", "secret"];
/// The texts that introduce a private key in the formats PEM, OpenPGP, SSH2, PuTTY and age.
const KEY_MARKERS: [&str; 5] =
    ["PRIVATE KEY-----", "PRIVATE KEY BLOCK-----", "PRIVATE KEY ----", "PuTTY-User-Key-File-", "AGE-SECRET-KEY-1"];
/// A marker counts only if this many base64 digits in a row follow it, after at most [`KEY_HEADER_BYTES_MAX`] other
/// bytes. A program that merely mentions a marker has no such digits.
const KEY_DIGITS_MIN: usize = 40;
const KEY_HEADER_BYTES_MAX: usize = 256;
/// How much of the start of a file is searched for a private key.
const SEARCHED_BYTES_MAX: u64 = 64 << 10;
/// The name of the file in which a user lists the paths of a folder that are not to be uploaded.
pub const IGNORE_FILE: &str = ".forgeignore";

/// The files by which the data directory of a node, and that of an agent, is recognised.
const DATA_DIRECTORIES: [[&str; 2]; 2] = [["node.key", "node.toml"], ["agent.key", "agent.toml"]];

/// Returns whether `name` refers to a version-control folder such as `.git` on any file system, including those that
/// ignore case or certain characters.
///
/// Source: `is_ntfs_dotgit` and `is_hfs_dotgit` in Git, which answer CVE-2014-9390.
///
/// # Examples
/// ```
/// use forge_api::private::is_version_control;
///
/// assert!(is_version_control(".Git") && !is_version_control(".gitignore"));
/// ```
pub fn is_version_control(name: &str) -> bool {
    let is_invisible =
        |c| matches!(c, '\u{200c}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{206a}'..='\u{206f}' | '\u{feff}');
    // HFS+ ignores invisible characters. NTFS ignores a `:stream` suffix and trailing dots and spaces, and gives `.git`
    // the short name `git~1`.
    let name = name.replace(is_invisible, "").to_ascii_lowercase();
    let name = name.split(':').next().unwrap_or_default().trim_end_matches(['.', ' ']);
    VERSION_CONTROL.iter().any(|folder| name == *folder || name.strip_suffix("~1") == Some(&folder[1..]))
}

/// Returns whether the name of a file or folder suggests that it holds a secret.
///
/// # Examples
/// ```
/// use forge_api::private::suggests_secret;
///
/// assert!(["server.pem", "API_keys.txt", "hf_token"].into_iter().all(suggests_secret));
/// assert!(![".env.example", "secretome.csv", "tokens.json"].into_iter().any(suggests_secret));
/// ```
pub fn suggests_secret(name: &str) -> bool {
    const SEPARATORS: [char; 3] = ['-', '_', '.'];
    let name = name.to_lowercase();
    let (stem, extension) = name.rsplit_once('.').unwrap_or((&name, ""));
    if ["example", "sample", "template"].contains(&extension) {
        return false;
    }
    let words = Vec::from_iter(name.split(SEPARATORS));
    let mut phrases = words.windows(1).chain(words.windows(2)).map(<[_]>::concat);
    let ends_with = |text: &str, word: &str| text.rsplit(SEPARATORS).next() == Some(word);
    name.split('.').skip(1).any(|extension| SECRET_EXTENSIONS.contains(&extension))
        || phrases.any(|phrase| SECRET_WORDS.contains(&phrase.trim_end_matches('s')))
        || ends_with(&name, "token")
        || ends_with(stem, "token")
        || ends_with(name.trim_end_matches(".txt"), "key")
}

/// Returns whether a path leads to a readable file that contains a private key, whatever its name.
///
/// The Python client has the same rule, and both must pass the cases in `tests/paths/private_keys.json`.
pub fn holds_private_key(path: &Path) -> bool {
    let mut start = Vec::new();
    // Opening anything but a file, such as a named pipe, could block.
    path.is_file()
        && File::open(path).and_then(|file| file.take(SEARCHED_BYTES_MAX).read_to_end(&mut start)).is_ok()
        && contains_private_key(&start)
}

fn contains_private_key(bytes: &[u8]) -> bool {
    let has_digits = |rest: &[u8]| {
        let near = &rest[..rest.len().min(KEY_HEADER_BYTES_MAX + KEY_DIGITS_MIN)];
        let mut runs = near.split(|byte| !byte.is_ascii_alphanumeric() && !b"+/".contains(byte));
        runs.any(|run| run.len() >= KEY_DIGITS_MIN)
    };
    // Testing the first letter of the markers skips nearly all positions cheaply.
    let mut starts = (0..bytes.len()).filter(|start| matches!(bytes[*start], b'A' | b'P'));
    starts.any(|start| {
        KEY_MARKERS.iter().any(|marker| bytes[start..].strip_prefix(marker.as_bytes()).is_some_and(has_digits))
    })
}

/// Returns whether an absolute path is a well-known credential, or the data directory of a node or an agent.
pub fn holds_credentials(path: &Path, is_folder: bool) -> bool {
    let text = path.as_os_str().as_encoded_bytes();
    let has_path_suffix = |name: &str| {
        let slash = text.len().checked_sub(name.len() + 1);
        slash.is_some_and(|slash| text[slash] == b'/' && text[slash + 1..].eq_ignore_ascii_case(name.as_bytes()))
    };
    // In the list, a trailing slash marks a folder.
    let is_listed = CREDENTIALS.iter().any(|name| match name.strip_suffix('/') {
        Some(folder) => is_folder && has_path_suffix(folder),
        None => !is_folder && has_path_suffix(name),
    });
    let is_data_directory = || DATA_DIRECTORIES.iter().any(|files| files.iter().all(|file| path.join(file).exists()));
    is_listed || (is_folder && is_data_directory())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_lists_exactly_these_names() {
        let page = include_str!("../../../docs/reference/private-files.md");
        let listed = |label: &str| {
            let rows = page.lines().filter(|line| line.starts_with(label));
            Vec::from_iter(rows.flat_map(|row| row.split('`').skip(1).step_by(2)))
        };
        assert_eq!(listed("| Version control"), VERSION_CONTROL);
        assert_eq!(listed("| Credential"), CREDENTIALS);
        assert_eq!(listed("| Data directories"), DATA_DIRECTORIES.concat());
        assert_eq!(listed("| Suspicious extensions"), SECRET_EXTENSIONS);
        assert_eq!(listed("| Suspicious words"), SECRET_WORDS);
        assert_eq!(listed("| Private keys"), KEY_MARKERS);
    }

    #[test]
    fn other_spellings_of_a_version_control_folder_are_recognised() {
        for name in [".GIT", ".git. ", "GIT~1", ".g\u{200c}it", ".git::$INDEX_ALLOCATION", ".Hg"] {
            assert!(is_version_control(name), "{name}");
        }
        for name in ["git", ".github", "a.git", ""] {
            assert!(!is_version_control(name), "{name}");
        }
    }
}
