//! Chooses the versions of Python packages on this machine, and builds those that have no wheel.
//!
//! Agents never build a package, because a build runs the package's code. Without this step, an agent would silently
//! fall back on whichever old version has a wheel.

use super::packages::VirtualEnvironment;
use super::pip::{SOURCE_DATE_EPOCH, run};
use crate::remote::{self, RemoteFile};
use crate::session::{Session, xdg_folder};
use crate::terminal::fail::Failure;
use anyhow::{Context as _, ensure};
use forge_event::Digest;
use forge_tasks::command::software::Wheel;
use forge_tasks::python::EXCLUDED_MARKER;
use serde::Deserialize;
use std::fs;
use std::path::{Path, PathBuf};
use tokio::process::Command;

/// The Python versions to try, oldest first, if the job names none. Packages are resolved for the first version that
/// the requirements allow, and for all later ones.
const PYTHON_VERSIONS: [&str; 5] = ["3.10", "3.11", "3.12", "3.13", "3.14"];

/// A `pylock.toml`. Source: PEP 751.
#[derive(Deserialize)]
struct Lock {
    #[serde(default)]
    packages: Vec<Locked>,
}

#[derive(Deserialize)]
struct Locked {
    name: String,
    version: String,
    marker: Option<String>,
    sdist: Option<toml::Table>,
    #[serde(default)]
    wheels: Vec<toml::Table>,
}

impl Locked {
    fn pin(&self) -> String {
        format!("{}=={}", self.name, self.version)
    }

    fn requirement(&self) -> String {
        self.marker.as_ref().map_or_else(|| self.pin(), |marker| format!("{} ; {marker}", self.pin()))
    }

    fn needs_build(&self) -> bool {
        let mut locations = self.wheels.iter().filter_map(|wheel| wheel.get("url").or(wheel.get("path"))?.as_str());
        self.sdist.is_some() && !locations.any(suits_agents)
    }
}

/// Returns whether a wheel is for Python 3 on Linux, by the tags at the end of its name.
fn suits_agents(wheel: &str) -> bool {
    let tags = Vec::from_iter(wheel.rsplit('-').take(3));
    matches!(tags[..], [platform, _, python] if python.contains('3') && (platform == "any.whl" || platform.contains("linux")))
}

impl VirtualEnvironment {
    /// Pins the requirements and all their dependencies to exact versions. For each package that has no suitable wheel
    /// on the index, builds one and uploads it to the hub.
    pub async fn resolve(mut self, session: &Session) -> Result<VirtualEnvironment, Failure> {
        let built = self.pin().await.map_err(|error| Failure::usage(format!("`--packages`: {error:#}")))?;
        for (requirement, path) in built {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let bytes = path.metadata().context("cannot read a wheel")?.len();
            let copied = remote::copy_all(session, &[RemoteFile::local(path, 0..bytes)], "wheel").await?;
            self.wheels.get_or_insert_default().push(Wheel { requirement, name, blob: copied[0].digest });
        }
        Ok(self)
    }

    /// Replaces the requirements with pins. Returns the pin and the path of each wheel that has been built here.
    async fn pin(&mut self) -> anyhow::Result<Vec<(String, PathBuf)>> {
        let Some(packages) = self.packages.as_mut().filter(|packages| !packages.is_empty()) else {
            return Ok(Vec::new());
        };
        let uv = forge_agent::Pythons::default().find_uv().context("uv is not on the PATH; run `pip install uv`")?;
        let locked = lock(&uv, packages, self.python.as_deref()).await?;
        packages.retain(|package| package.ends_with(EXCLUDED_MARKER));
        packages.extend(locked.iter().map(Locked::requirement));

        let mut built = Vec::new();
        for package in locked.iter().filter(|package| package.needs_build()) {
            let Some(wheel) = build(&uv, package, self.python.as_deref()).await? else { continue };
            let name = wheel.to_string_lossy();
            ensure!(
                suits_agents(&name),
                "{} has compiled code but no wheel for Linux; submit from Linux, so that the wheel can be built there",
                package.pin()
            );
            // Compiled code needs the version of Python that it was built for.
            if let Some(minor) = name.rsplit('-').nth(1).and_then(|abi| abi.strip_prefix("cp3")) {
                self.python = Some(format!("3.{minor}"));
            }
            built.push((package.pin(), wheel));
        }
        Ok(built)
    }
}

/// Resolves requirements for every platform at once, because agents differ.
async fn lock(uv: &Path, packages: &[String], python: Option<&str>) -> anyhow::Result<Vec<Locked>> {
    let scratch = tempfile::tempdir()?;
    let [requirements, overrides, lock] =
        ["in.txt", "overrides.txt", "pylock.toml"].map(|name| scratch.path().join(name));
    let (excluded, wanted): (Vec<&str>, Vec<&str>) =
        packages.iter().map(String::as_str).partition(|package| package.ends_with(EXCLUDED_MARKER));
    fs::write(&requirements, wanted.join("\n"))?;
    // Exclude these packages with an impossible Python version. With the original marker, an unknown platform, uv's
    // universal resolution would still look for them.
    fs::write(&overrides, excluded.join("\n").replace(EXCLUDED_MARKER, "; python_version < '0'"))?;

    let mut versions = python.map_or(PYTHON_VERSIONS.to_vec(), |version| vec![version]).into_iter().peekable();
    let oldest = loop {
        let version = versions.next().expect("the last version ends the loop");
        let mut compile = Command::new(uv);
        compile.args(["pip", "compile", "--quiet", "--color=never", "--universal", "--python-version", version]);
        compile.arg("--override").arg(&overrides).arg("--output-file").arg(&lock).arg(&requirements);
        match run("uv pip compile", &mut compile).await {
            Err(error) if versions.peek().is_some() && error.to_string().contains("Python") => {}
            resolved => break resolved.map(|()| version)?,
        }
    };
    let Lock { mut packages } = toml::from_str(&fs::read_to_string(lock)?)
        .context("cannot parse the lock file that uv wrote; uv 0.7 or later is needed")?;
    // Remove the marker that only requires the oldest supported Python. An agent with an older Python then fails,
    // instead of skipping every package.
    let always = format!("python_full_version >= '{oldest}'");
    for package in &mut packages {
        package.marker.take_if(|marker| *marker == always);
    }
    Ok(packages)
}

/// Builds a wheel from a package's source, and returns its path. Returns `None` if the package's environment marker
/// excludes this machine.
///
/// The wheel is cached, because a second build may produce different bytes, which would count as a change of the job's
/// software.
async fn build(uv: &Path, package: &Locked, python: Option<&str>) -> anyhow::Result<Option<PathBuf>> {
    let cache = xdg_folder("XDG_CACHE_HOME", ".cache").context("set XDG_CACHE_HOME to a folder for built wheels")?;
    let key = Digest::of(format!("{:?} {python:?}", package.sdist).as_bytes());
    let kept = cache.join("forge/wheels").join(key.hex());
    if let Some(wheel) = find_wheel(&kept, "*.whl")? {
        return Ok(Some(wheel));
    }
    fs::create_dir_all(&kept)?;
    // uv has no command that builds a package from an index, but leaves the wheel in its cache.
    let scratch = tempfile::tempdir_in(&kept)?;
    let mut install = Command::new(uv);
    install.args(["pip", "install", "--quiet", "--color=never", "--no-deps", "--no-binary", &package.name]);
    install.args(python.map(|version| format!("--python={version}")));
    install.arg("--cache-dir").arg(scratch.path().join("cache")).arg("--target").arg(scratch.path().join("target"));
    install.arg(package.requirement()).env("SOURCE_DATE_EPOCH", SOURCE_DATE_EPOCH).env_remove("UV_NO_CACHE");
    run("uv pip install", &mut install).await?;
    let pattern = format!("cache/sdists-*/**/{}-*.whl", package.name.replace('-', "?"));
    let Some(wheel) = find_wheel(scratch.path(), &pattern)? else { return Ok(None) };
    let path = kept.join(wheel.file_name().unwrap_or_default());
    fs::rename(wheel, &path)?;
    Ok(Some(path))
}

fn find_wheel(folder: &Path, pattern: &str) -> anyhow::Result<Option<PathBuf>> {
    let pattern = format!("{}/{pattern}", glob::Pattern::escape(&folder.to_string_lossy()));
    let options = glob::MatchOptions { case_sensitive: false, ..glob::MatchOptions::new() };
    Ok(glob::glob_with(&pattern, options)?.flatten().find(|path| path.is_file()))
}
