//! Resolves a conda environment to package files: micromamba chooses the conda packages, and pip the wheels for the
//! `pip:` section.

use super::Found;
use super::environment_file::EnvironmentFile;
use super::pip::StagingEnvironment;
use super::requirements::Requirements;
use crate::remote::{RemoteFile, private_folder, unreadable, url};
use crate::terminal::fail::{Failure, USAGE};
use crate::terminal::output::{self, Format};
use anyhow::Context as _;
use forge_tasks::command::software::{ARCHITECTURE, CondaList};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

/// The oldest glibc that the packages have to run on, unless the user sets `CONDA_OVERRIDE_GLIBC`: that of RHEL 8.
const GLIBC: &str = "2.28";
const SOLVE_TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// What `micromamba create --dry-run --json` prints.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Solution {
    actions: Actions,
    log_history: Vec<Message>,
    solver_problems: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "UPPERCASE")]
struct Actions {
    link: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    /// Requirements such as `python >=3.9`.
    #[serde(default)]
    depends: Vec<String>,
    url: String,
    sha256: Option<String>,
    md5: Option<String>,
}

#[derive(Deserialize)]
struct Message {
    level: String,
    message: String,
}

pub fn is_file(text: &str) -> bool {
    [".json", ".yml", ".yaml", ".txt", ".lock"].iter().any(|end| text.ends_with(end))
}

/// Resolves the values of `--conda` to the conda packages and wheels of an environment.
pub async fn find(given: &[String], architecture: &str, format: Format) -> Result<Found, Failure> {
    let mut list = CondaList::default();
    let mut names = Vec::new();
    let mut explicit_urls = None;
    let mut pip_section = None;
    for text in given {
        let file = if is_file(text) { read(text)? } else { EnvironmentFile::default() };
        if file.explicit.is_some() && given.len() > 1 {
            return Err(Failure::usage(format!(
                "{text} is an explicit list of conda packages, so it cannot be combined with another `--conda`"
            )));
        }
        // Keep this file's `pip:` section, and fail if an earlier file had one too.
        if !file.pip.is_empty()
            && let Some((first, _)) = pip_section.replace((text, file.pip))
        {
            return Err(Failure::usage(format!("both {first} and {text} have a `pip:` section"))
                .with_fix("merge them into one `pip:` section"));
        }
        explicit_urls = file.explicit;
        list.variables.extend(file.variables);
        let name = display_name(text);
        names.push(file.name.map_or(name.to_owned(), |own| format!("{name} ({own})")));
    }

    let urls: Vec<String> = match explicit_urls {
        Some(urls) => urls,
        None => solve(given, architecture).await?,
    };
    let mut archives = Vec::new();
    for line in &urls {
        let (url, fragment) = line.split_at(line.find('#').unwrap_or(line.len()));
        let name = without_credentials(url);
        let local = match reqwest::Url::parse(url) {
            Ok(url) if url.scheme() == "file" => url.to_file_path().ok(),
            _ => None,
        };
        // The list may be untrusted, so it must not be able to upload arbitrary local files.
        if !is_package(local.as_deref().unwrap_or(name.as_ref()), architecture) {
            return Err(Failure::usage(format!(
                "{name} is not a package for {} (expected a .conda or .tar.bz2 file in that platform's folder or in \
                 noarch)",
                platform(architecture)
            )));
        }
        let file = match local {
            Some(path) => {
                RemoteFile::local(path.clone(), 0..path.metadata().map_err(|error| unreadable(&name, error))?.len())
            }
            // The URL serves as the version, because a channel never changes a published package.
            None => url::web_file(url, &name, Some(line.clone()))?,
        };
        // A SHA-256 has 64 hex digits. Any other checksum, such as an MD5, is not verified.
        let sha256 = fragment.rsplit(['#', ':']).next().filter(|checksum| checksum.len() == 64);
        archives.push(file.with_sha256(sha256));
        list.packages.push(format!("{name}{fragment}"));
    }

    // The wheels are in this temporary folder, which the result keeps alive until they have been uploaded.
    let mut folder = None;
    if let Some((path, lines)) = pip_section {
        output::note(format, &format!("resolving the pip packages of {path}"));
        let scratch = folder.insert(private_folder()?).path();
        let wheels = wheels(path, &lines, &urls, architecture, scratch).await.map_err(|error| {
            Failure::new(USAGE, "environment_failed", format!("cannot resolve the pip packages of {path}: {error:#}"))
        })?;
        for wheel in wheels {
            let name = wheel.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if name.contains("-linux_") {
                output::warn(&format!(
                    "{path}: {name} is not a portable wheel, so agents need the system libraries that it was compiled with"
                ));
            }
            let bytes = wheel.metadata().map_err(|error| unreadable(&name, error))?.len();
            archives.push(RemoteFile::local(wheel, 0..bytes));
            list.wheels.push(name);
        }
    }
    let config = list.to_string().into();
    Ok(Found { name: names.join(", "), architecture: architecture.into(), config, archives, _folder: folder })
}

/// Reads an environment file, and reports its keys that have no effect.
fn read(path: &str) -> Result<EnvironmentFile, Failure> {
    let text = std::fs::read_to_string(path).map_err(anyhow::Error::from);
    let file = text.and_then(|text| EnvironmentFile::parse(path, &text));
    let file = file.map_err(|error| Failure::usage(format!("`--conda {path}`: {error:#}")))?;
    for warning in &file.warnings {
        output::warn(&format!("{path}: {warning}"));
    }
    Ok(file)
}

/// Returns the wheels for the `pip:` section of the file at `path`, given the URLs of the conda packages.
async fn wheels(
    path: &str,
    lines: &[String],
    urls: &[String],
    architecture: &str,
    scratch: &Path,
) -> anyhow::Result<Vec<PathBuf>> {
    anyhow::ensure!(
        cfg!(target_os = "linux") && architecture == ARCHITECTURE,
        "pip has to run on {}; run `forge software resolve` on such a machine, and pass its output instead",
        platform(architecture)
    );
    let micromamba = forge_agent::executors::micromamba().context("micromamba is not on the PATH")?;
    let mut base = std::path::absolute(path)?;
    base.pop();
    let mut requirements = Requirements::default();
    requirements.add(&lines.join("\n"), &base)?;
    for warning in &requirements.warnings {
        output::warn(&format!("{path}: {warning}"));
    }
    let glibc = std::env::var("CONDA_OVERRIDE_GLIBC").unwrap_or_else(|_| GLIBC.into());
    StagingEnvironment { micromamba: &micromamba, scratch, base: &base, glibc: &glibc }
        .wheels(urls, &requirements)
        .await
}

/// Returns whether a path names a conda package file in a channel's folder for this architecture, or in `noarch`.
fn is_package(path: &Path, architecture: &str) -> bool {
    let is_archive = [".conda", ".tar.bz2"].iter().any(|end| path.to_string_lossy().ends_with(end));
    is_archive
        && path.parent().is_some_and(|folder| folder.ends_with(platform(architecture)) || folder.ends_with("noarch"))
}

/// Returns a package spec or file name for display, without its folder or its channel's URL, which may have
/// credentials.
fn display_name(text: &str) -> &str {
    let spec = if text.contains('/') { text.rsplit("::").next().unwrap_or(text) } else { text };
    spec.split(['?', '[']).next().and_then(|path| path.rsplit(['/', '@']).next()).unwrap_or_default()
}

fn platform(architecture: &str) -> &'static str {
    if architecture == "arm64" { "linux-aarch64" } else { "linux-64" }
}

/// Removes credentials from a URL, including a token that anaconda.org takes as `/t/TOKEN/`.
fn without_credentials(url: &str) -> String {
    let plain = format!("{}://{}", url.split("://").next().unwrap_or_default(), url::location(url));
    match plain.split_once("/t/").and_then(|(host, rest)| Some((host, rest.split_once('/')?.1))) {
        Some((host, path)) => format!("{host}/{path}"),
        None => plain,
    }
}

/// Solves the environment with micromamba, and returns the package URLs as the lines of an explicit list.
async fn solve(given: &[String], architecture: &str) -> Result<Vec<String>, Failure> {
    let program = forge_agent::executors::micromamba().ok_or_else(|| {
        Failure::usage("`--conda` needs micromamba, which is not on the PATH")
            .with_fix("install it (https://mamba.readthedocs.io), or pass a file from `conda list --explicit`")
    })?;
    let folder = private_folder()?;
    let mut command = tokio::process::Command::new(program);
    command
        .args(["create", "--dry-run", "--json", "--yes", "--platform", platform(architecture), "--prefix"])
        .arg(folder.path().join("env"));
    // Solve for the agents, whose system may differ from this machine's.
    for (name, default) in [
        ("CONDA_OVERRIDE_GLIBC", GLIBC),
        ("CONDA_OVERRIDE_ARCHSPEC", if architecture == "arm64" { "aarch64" } else { "x86_64" }),
    ] {
        command.env(name, std::env::var_os(name).unwrap_or(default.into()));
    }
    command.args(given.iter().map(|text| if is_file(text) { format!("--file={text}") } else { text.clone() }));
    let failed = |why: &str| {
        Failure::new(
            USAGE,
            "environment_failed",
            format!("micromamba cannot resolve {}: {}", given.join(", "), why.trim()),
        )
    };
    let output = tokio::time::timeout(SOLVE_TIME_MAX, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let output = output.map_err(|_| failed("it timed out"))?.map_err(|error| failed(&error.to_string()))?;
    let Solution { actions, log_history, solver_problems } = serde_json::from_slice(&output.stdout).unwrap_or_default();
    if !output.status.success() {
        let error = log_history.into_iter().find(|entry| matches!(&*entry.level, "error" | "critical"));
        let why = match error {
            Some(entry) => entry.message,
            None => solver_problems.join("; ") + " " + &String::from_utf8_lossy(&output.stderr),
        };
        return Err(failed(&why).with_fix("give each package its own `--conda`, and name any channel other than conda-forge, as in bioconda::samtools"));
    }
    let line =
        |Package { url, sha256, md5, .. }| match sha256.into_iter().chain(md5).find(|checksum| !checksum.is_empty()) {
            Some(checksum) => format!("{url}#{checksum}"),
            None => url,
        };
    Ok(in_install_order(actions.link).into_iter().map(line).collect())
}

/// Sorts packages after their dependencies, and otherwise by name. micromamba's own order depends on its cache, which
/// would give the same environment different digests.
fn in_install_order(packages: Vec<Package>) -> Vec<Package> {
    let mut remaining = BTreeMap::from_iter(packages.into_iter().map(|package| (package.name.clone(), package)));
    let mut ordered = Vec::new();
    while let Some(name) = remaining.keys().next().cloned() {
        move_with_dependencies(&name, &mut remaining, &mut ordered);
    }
    ordered
}

/// Moves a package from `remaining` to the end of `ordered`, after its dependencies that are still remaining.
fn move_with_dependencies(name: &str, remaining: &mut BTreeMap<String, Package>, ordered: &mut Vec<Package>) {
    let Some(package) = remaining.remove(name) else { return };
    let names = package.depends.iter().filter_map(|spec| spec.split([' ', '=', '<', '>', '!', '~', '[']).next());
    for dependency in BTreeSet::from_iter(names) {
        // Ignore Python's dependency on pip, which the solver adds only to get pip installed. In fact pip needs Python,
        // and has to come after it.
        if (name, dependency) != ("python", "pip") {
            move_with_dependencies(dependency, remaining, ordered);
        }
    }
    ordered.push(package);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn install_order_follows_dependencies_whatever_the_solver_prints() {
        let mut solved = [("zlib", "__glibc"), ("python", "zlib >=1;pip"), ("pip", "python"), ("attrs", "python>=3")];
        for _ in 0..solved.len() {
            solved.rotate_left(1);
            let packages = solved.map(|(name, depends)| {
                let depends = depends.split(';').map(String::from).collect();
                Package { name: name.into(), depends, url: String::new(), sha256: None, md5: None }
            });
            let names = Vec::from_iter(in_install_order(packages.into()).into_iter().map(|package| package.name));
            assert_eq!(names, ["zlib", "python", "attrs", "pip"]);
        }
    }

    #[test]
    fn credentials_of_a_channel_are_not_recorded() {
        for spec in [
            "http://u:KEY@host::jq",
            "https://host/t/KEY::jq",
            "jq[channel=http://host/t/KEY]",
            "https://host/jq?KEY=a/b",
        ] {
            assert_eq!(display_name(spec), "jq");
        }
        assert_eq!(display_name("bioconda::samtools>=1"), "bioconda::samtools>=1");
    }
}
