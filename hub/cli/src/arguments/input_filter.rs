//! Decides which files are not uploaded when an input is a folder or a wildcard pattern. The Python client has the same
//! rule in `_private.py`.

use forge_api::private::{IGNORE_FILE, holds_credentials, holds_private_key, is_version_control, suggests_secret};
use forge_tasks::command::check_path;
use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use rustix::fs::{Access, access};
use std::collections::HashMap;
use std::path::{Component, Path, PathBuf};

/// The hint that is shown when an input contains files that may hold a secret.
pub const NAME_OR_IGNORE: &str =
    "list each such file in a `.forgeignore`: as `NAME` to leave it out, or as `!NAME` to send it";
/// The folder to which the data files of git-annex and DataLad link.
const ANNEX: &str = "/.git/annex/objects/";

/// Why a file or folder is left out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reason {
    Credentials,
    VersionControl,
    Ignored,
    Generated,
    /// The name suggests a secret or the file contains a private key, so the user has to decide.
    Suspicious,
    Unsupported,
}

impl Reason {
    pub fn name(self) -> &'static str {
        match self {
            Reason::Credentials => "credentials",
            Reason::VersionControl => "version control",
            Reason::Ignored => IGNORE_FILE,
            Reason::Generated => "environment or cache",
            Reason::Suspicious => "may hold a secret",
            Reason::Unsupported => "unreadable, special or badly named",
        }
    }
}

/// Decides which files are left out of a job's inputs. Its methods fail if a `.forgeignore` cannot be read, because
/// that file might exclude anything.
#[derive(Default)]
pub struct InputFilter {
    /// The rules in the `.forgeignore` of each folder that has been looked at.
    rules: HashMap<PathBuf, Gitignore>,
}

impl InputFilter {
    /// Returns why the file or folder at `path` must not be uploaded with `root`, the input folder that the user has
    /// named. Returns `None` if it may be uploaded.
    pub fn check(&mut self, path: &Path, root: &Path) -> Result<Option<Reason>, String> {
        let own_reason = self.check_name(&absolute(path))?;
        let is_linked = path.ancestors().take_while(|step| !root.starts_with(step)).any(Path::is_symlink);
        if own_reason.is_some() || !is_linked || is_annexed(path) {
            return Ok(own_reason);
        }
        // What a link leads to is judged by its real path too, apart from `root` and the folders above it.
        let Ok(target) = path.canonicalize() else { return Ok(None) };
        let root = root.canonicalize().map_err(|error| error.to_string())?;
        let mut is_doubtful = false;
        for ancestor in target.ancestors().take_while(|ancestor| !root.starts_with(ancestor)) {
            match self.check_name(ancestor)? {
                None | Some(Reason::Generated) => {}
                Some(Reason::Suspicious) => is_doubtful = true,
                // The user may have made the link in order to send just this file.
                Some(Reason::Ignored) if !ancestor.starts_with(&root) => is_doubtful = true,
                private => return Ok(private),
            }
        }
        for step in path.ancestors().filter(|step| *step == path || step.is_symlink()) {
            is_doubtful &= self.is_ignored(&absolute(step))? != Some(false);
        }
        Ok(is_doubtful.then_some(Reason::Suspicious))
    }

    /// Returns why a path that matches `pattern` is left out, if it is. Only the components that a wildcard has matched
    /// are checked, because the user has asked for the others by name.
    pub fn check_match(&mut self, path: &Path, pattern: &Path) -> Result<Option<Reason>, String> {
        let is_from_wildcard =
            |ancestor: &&Path| ancestor.file_name().is_some_and(|name| pattern.iter().all(|part| part != name));
        let mut reasons = Vec::new();
        for ancestor in path.ancestors().filter(is_from_wildcard) {
            if let Some(reason) = self.check(ancestor, &ancestor.with_file_name("."))? {
                reasons.push(reason);
            }
        }
        // A pattern such as `*.pem` asks for files with such names, but its author may have meant only certificates.
        if pattern.iter().any(|part| suggests_secret(&part.to_string_lossy())) && !holds_private_key(path) {
            reasons.retain(|reason| *reason != Reason::Suspicious);
        }
        Ok(reasons.into_iter().min())
    }

    /// Returns why an absolute path must not be uploaded, or `None` if it may be. Well-known credentials and version
    /// control folders are always left out. For any other path, a matching rule in a `.forgeignore` above it decides.
    fn check_name(&mut self, path: &Path) -> Result<Option<Reason>, String> {
        if let Some(reason) = well_known(path) {
            return Ok(Some(reason));
        }
        if let Some(is_ignored) = self.is_ignored(path)? {
            return Ok(is_ignored.then_some(Reason::Ignored));
        }
        if path.is_dir() && is_generated(path) {
            return Ok(Some(Reason::Generated));
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // The contents behind a link are judged with its target, unless the link stands for a file of git-annex.
        let is_key = || (!path.is_symlink() || is_annexed(path)) && holds_private_key(path);
        Ok(if suggests_secret(&name) || is_key() { Some(Reason::Suspicious) } else { None })
    }

    /// Returns `Some(true)` if the `.forgeignore` files exclude an absolute path, `Some(false)` if they include it with
    /// a `!` rule, and `None` if no rule matches it.
    fn is_ignored(&mut self, path: &Path) -> Result<Option<bool>, String> {
        let is_folder = path.is_dir();
        // As in Git, the ignore file that is closest to the path takes precedence, and within one file the last
        // matching rule.
        for folder in path.ancestors().skip(1) {
            if !self.rules.contains_key(folder) {
                let file = folder.join(IGNORE_FILE);
                let rules = read_rules(&file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
                self.rules.insert(folder.into(), rules);
            }
            let relative = path.strip_prefix(folder).expect("the folder is an ancestor");
            match self.rules[folder].matched(relative, is_folder) {
                Match::Ignore(_) => return Ok(Some(true)),
                Match::Whitelist(_) => return Ok(Some(false)),
                Match::None => {}
            }
        }
        Ok(None)
    }
}

/// Returns whether a directory entry can be sent to a task. Its name must be valid, and it must be a file, a readable
/// folder, or a symbolic link that is sent as a link (`stays_link`).
pub fn is_supported_entry(path: &Path, stays_link: bool) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let is_folder = || path.is_dir() && !is_circular(path) && is_readable(path);
    check_path(name).is_ok() && (stays_link || path.is_file() || is_folder())
}

pub fn is_readable(path: &Path) -> bool {
    access(path, Access::READ_OK).is_ok()
}

/// Returns whether a path is a link to one of the folders that it is in.
fn is_circular(path: &Path) -> bool {
    let is_target = |folder: &Path| folder.canonicalize().ok() == path.canonicalize().ok();
    path.is_symlink() && absolute(path).ancestors().skip(1).any(is_target)
}

/// Returns whether a folder is an environment or a cache.
pub fn is_generated(folder: &Path) -> bool {
    folder.ends_with("__pycache__")
        || forge_api::private::GENERATED_MARKERS.iter().any(|marker| folder.join(marker).exists())
}

/// Returns whether a link stands for a data file that git-annex keeps.
pub fn is_annexed(link: &Path) -> bool {
    link.canonicalize().is_ok_and(|target| target.to_string_lossy().contains(ANNEX))
}

/// Returns the reason to leave out a path that is known to hold version control data or credentials.
fn well_known(path: &Path) -> Option<Reason> {
    if is_version_control(&path.file_name()?.to_string_lossy()) {
        return Some(Reason::VersionControl);
    }
    if holds_credentials(path, path.is_dir()) { Some(Reason::Credentials) } else { None }
}

/// Makes a path absolute and resolves each `..`. Symbolic links are otherwise not resolved, so that a `.forgeignore` in
/// a folder that contains a link also applies to the files behind that link.
pub fn absolute(path: &Path) -> PathBuf {
    let mut absolute = std::env::current_dir().unwrap_or_default();
    for component in path.components().filter(|component| *component != Component::CurDir) {
        if component == Component::ParentDir {
            absolute = absolute.canonicalize().unwrap_or(absolute);
            absolute.pop();
        } else {
            absolute.push(component);
        }
    }
    absolute
}

/// Parses an ignore file. A missing file has no rules.
fn read_rules(file: &Path) -> anyhow::Result<Gitignore> {
    if !file.exists() {
        return Ok(Gitignore::empty());
    }
    let mut rules = GitignoreBuilder::new(".");
    for line in std::fs::read_to_string(file)?.trim_start_matches('\u{feff}').lines() {
        let line = if line.ends_with(r"\ ") { line } else { line.trim_end() };
        anyhow::ensure!(line.starts_with('#') || is_supported(line), "invalid pattern `{line}`");
        // In Git, `./data` matches nothing. Here, that would upload files that the user meant to exclude.
        let line =
            if line.starts_with("./") || line.starts_with("!./") { line.replacen("./", "/", 1) } else { line.into() };
        // Unlike Git, the library expands braces unless they are escaped.
        let literal = line.replace(r"\{", "{").replace(r"\}", "}").replace('{', r"\{").replace('}', r"\}");
        rules.add_line(None, &literal)?;
    }
    Ok(rules.build()?)
}

/// Returns whether a `.forgeignore` pattern is supported: it has no redundant `/` or `.`, and each `[…]` is closed and
/// has only ASCII characters. The `ignore` crate would accept other patterns, but they would not match the files that
/// the user meant to exclude.
fn is_supported(pattern: &str) -> bool {
    let is_redundant = pattern.contains("//") || pattern.split('/').skip(1).any(|name| name == ".");
    let is_ascii_set = |rest: &str| rest.split_once(']').is_some_and(|(set, _)| set.is_ascii());
    !is_redundant && pattern.replace(r"\[", "").split('[').skip(1).all(is_ascii_set)
}
