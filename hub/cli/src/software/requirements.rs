//! The lines of a requirements file or a `pip:` section, together with those of the files that it includes.

use anyhow::{Context as _, ensure};
use std::collections::BTreeSet;
use std::path::Path;

/// Maximum number of files that `-r` lines may include. The limit also stops files that include each other in a cycle.
const FILES_MAX: usize = 64;
const BUILD_OPTIONS: [&str; 3] = [" --config-settings", " --global-option", " --install-option"];

#[derive(Debug, Default)]
pub struct Requirements {
    /// The lines that say where packages come from, such as `--find-links`.
    pub options: Vec<String>,
    /// The lines that say what to install.
    pub packages: Vec<String>,
    pub warnings: BTreeSet<&'static str>,
    file_count: usize,
}

impl Requirements {
    /// Adds the requirements in `text`. Relative paths in it are resolved against `folder`.
    pub fn add(&mut self, text: &str, folder: &Path) -> anyhow::Result<()> {
        for line in text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace("\\\n", "").lines() {
            let line = line.split(" #").next().unwrap_or_default().trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if let Some(name) = value_of(line, "-r", "--requirement") {
                self.include(name, folder)?;
            } else if let Some(name) = value_of(line, "-c", "--constraint") {
                self.packages.push(format!("-c {}", locate(name, folder)));
            } else if let Some(name) = value_of(line, "-f", "--find-links") {
                self.options.push(format!("-f {}", locate(name, folder)));
            } else if let Some(project) = value_of(line, "-e", "--editable") {
                self.warnings
                    .insert("`-e` installs a copy of the project as it is now, because agents cannot see its folder");
                // Without `-e`, pip would look up the bare name of a folder in the index.
                let is_bare = !project.starts_with('.') && !project.contains('/');
                self.packages.push(if is_bare { format!("./{project}") } else { project.into() });
            } else if line.starts_with('-') && line != "--require-hashes" {
                self.options.push(line.into());
            } else {
                ensure!(
                    !BUILD_OPTIONS.iter().any(|option| line.contains(option)),
                    "a requirement cannot have build options; run `pip wheel` with them, and list that wheel instead"
                );
                self.packages.push(line.into());
            }
        }
        Ok(())
    }

    /// Adds the lines of the file that a `-r` line names.
    fn include(&mut self, name: &str, folder: &Path) -> anyhow::Result<()> {
        // Reject URLs. pip could read one, but any package index named in that file would be unknown when the wheels
        // are fetched.
        let path = folder.join(local_path(name).context("`-r` must name a local file; download it first")?);
        self.file_count += 1;
        ensure!(
            self.file_count <= FILES_MAX,
            "more than {FILES_MAX} files are included with `-r`; does {name} include itself?"
        );
        let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        self.add(&text, path.parent().unwrap_or(folder))
    }
}

/// Returns the unquoted value of a line that starts with this option, in either spelling.
fn value_of<'a>(line: &'a str, short: &str, long: &str) -> Option<&'a str> {
    let value = line.strip_prefix(long).or_else(|| line.strip_prefix(short))?;
    Some(value.trim_start_matches('=').trim().trim_matches(['"', '\'']))
}

/// Resolves a path in a requirements file against that file's `folder`, because pip reads the line from another folder.
/// A URL, or a path that does not exist, is returned unchanged.
fn locate(name: &str, folder: &Path) -> String {
    match local_path(name).map(|path| folder.join(path)) {
        Some(path) if path.exists() => format!("\"{}\"", path.display()),
        _ => name.into(),
    }
}

/// Returns the local path that `name` refers to, if any. Accepts `file:requirements.txt`, which many environment files
/// have.
fn local_path(name: &str) -> Option<&str> {
    let path = name.strip_prefix("file://").or_else(|| name.strip_prefix("file:")).unwrap_or(name);
    if path.contains("://") { None } else { Some(path) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn included_files_are_split_into_options_and_packages() {
        let folder = tempfile::tempdir().expect("create a directory");
        std::fs::write(folder.path().join("a.txt"), "--no-index # offline\n# -r b\nsix \\\n--hash=x\n").expect("write");
        let mut requirements = Requirements::default();
        requirements.add("-r file:a.txt\n-f .\n-e model\n--editable=.", folder.path()).expect("valid lines");
        assert_eq!(requirements.options, ["--no-index".into(), format!("-f {:?}", folder.path().join("."))]);
        assert_eq!(requirements.packages, ["six --hash=x", "./model", "."]);

        std::fs::write(folder.path().join("a.txt"), "-r a.txt").expect("write");
        let error = requirements.add("-r a.txt", folder.path()).expect_err("a cycle").to_string();
        assert!(error.contains("include itself"), "{error}");
    }
}
