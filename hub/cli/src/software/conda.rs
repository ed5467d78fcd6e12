//! Has micromamba choose the packages of a conda environment. Nothing is installed here.

use super::Found;
use crate::remote::{RemoteFile, private_folder, unreadable, url};
use crate::terminal::fail::{Failure, USAGE};
use crate::terminal::output::join;
use forge_adapters::command::software::package_urls;
use serde::Deserialize;
use std::path::Path;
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

pub async fn find(given: &[String], architecture: &str) -> Result<Found, Failure> {
    let mut explicit = None;
    for path in given.iter().filter(|text| is_file(text)) {
        let text =
            std::fs::read_to_string(path).map_err(|error| Failure::usage(format!("`--conda {path}`: {error}")))?;
        if text.lines().any(|line| {
            line.split(['#', ':']).next().is_some_and(|key| key.trim_matches([' ', '-']) == "pip")
                && line.contains("pip:")
        }) {
            return Err(Failure::usage(format!(
                "{path} has a `pip:` section, but only conda packages can be installed"
            ))
            .with_fix("use their conda packages, or an image"));
        }
        if text.lines().any(|line| line.trim() == "@EXPLICIT") {
            if given.len() > 1 {
                return Err(Failure::usage(format!("{path} is an explicit list, to which nothing can be added")));
            }
            explicit = Some(package_urls(&text).map(String::from).collect());
        }
    }
    let urls: Vec<String> = match explicit {
        Some(urls) => urls,
        None => solve(given, architecture).await?,
    };
    let mut list = String::from("@EXPLICIT\n");
    let mut archives = Vec::new();
    for line in &urls {
        let (url, fragment) = line.split_at(line.find('#').unwrap_or(line.len()));
        let name = without_credentials(url);
        let local =
            reqwest::Url::parse(url).ok().filter(|url| url.scheme() == "file").and_then(|url| url.to_file_path().ok());
        // A list from elsewhere must not have just any file uploaded.
        if !is_package(local.as_deref().unwrap_or(name.as_ref()), architecture) {
            return Err(Failure::usage(format!("{name} is not a package for {}", platform(architecture))));
        }
        let file = match local {
            Some(path) => {
                RemoteFile::local(path.clone(), 0..path.metadata().map_err(|error| unreadable(&name, error))?.len())
            }
            // A channel never changes a package.
            None => url::web_file(url, &name, Some(line.clone()))?,
        };
        archives.push(file.with_sha256(fragment.rsplit(['#', ':']).next().filter(|checksum| checksum.len() == 64)));
        list += &format!("{name}{fragment}\n");
    }
    let name = join(given, ", ", |text| display_name(text).into());
    Ok(Found { name, architecture: architecture.into(), config: list.into(), archives, _folder: None })
}

fn is_package(path: &Path, architecture: &str) -> bool {
    let is_archive = [".conda", ".tar.bz2"].iter().any(|end| path.to_string_lossy().ends_with(end));
    is_archive
        && path.parent().is_some_and(|folder| folder.ends_with(platform(architecture)) || folder.ends_with("noarch"))
}

/// Leaves out a file's folder, and a channel's URL, which may have credentials.
fn display_name(text: &str) -> &str {
    let spec = if text.contains('/') { text.rsplit("::").next().unwrap_or(text) } else { text };
    spec.split(['?', '[']).next().and_then(|path| path.rsplit(['/', '@']).next()).unwrap_or_default()
}

fn platform(architecture: &str) -> &'static str {
    if architecture == "arm64" { "linux-aarch64" } else { "linux-64" }
}

/// Also removes a token, which anaconda.org takes as `/t/TOKEN/`.
fn without_credentials(url: &str) -> String {
    let plain = format!("{}://{}", url.split("://").next().unwrap_or_default(), url::location(url));
    match plain.split_once("/t/").and_then(|(host, rest)| Some((host, rest.split_once('/')?.1))) {
        Some((host, path)) => format!("{host}/{path}"),
        None => plain,
    }
}

/// Returns the lines of an explicit list.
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
    // The agents are not like this machine.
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
            "environment-failed",
            format!("micromamba cannot resolve {}: {}", given.join(", "), why.trim()),
        )
    };
    let output = tokio::time::timeout(SOLVE_TIME_MAX, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let output = output.map_err(|_| failed("it timed out"))?.map_err(|error| failed(&error.to_string()))?;
    let Solution { actions, log_history, solver_problems } = serde_json::from_slice(&output.stdout).unwrap_or_default();
    if !output.status.success() {
        let error = log_history.into_iter().find(|entry| matches!(&*entry.level, "error" | "critical"));
        let why = error.map_or_else(
            || solver_problems.join("; ") + " " + &String::from_utf8_lossy(&output.stderr),
            |entry| entry.message,
        );
        return Err(failed(&why).with_fix("give each package its own `--conda`, and name any channel other than conda-forge, as in bioconda::samtools"));
    }
    let line = |Package { url, sha256, md5 }| {
        join([url].into_iter().chain(sha256.into_iter().chain(md5).find(|sum| !sum.is_empty())), "#", |part| part)
    };
    Ok(actions.link.into_iter().map(line).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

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
