//! Turns the `pip:` section of a conda environment file into wheels.
//!
//! What pip installs depends on the conda packages that are already present. So the conda environment is created in a
//! temporary folder, and its own pip installs the requirements there. Each package that pip has added is then
//! downloaded or built as a wheel.

use super::requirements::Requirements;
use anyhow::{Context as _, ensure};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};
use tokio::process::Command;

/// The name of the temporary environment's folder. With this name, micromamba leaves it out of the user's list of
/// environments.
const PREFIX: &str = "skeleton_env";
const STEP_TIME_MAX: Duration = Duration::from_secs(60 * 60);
/// How much of the end of a failed step's output is quoted.
const QUOTED_LINES_MAX: usize = 25;
/// The first version of pip that records where a package came from (PEP 610).
const PIP_VERSION_MIN: (u32, u32) = (20, 1);
/// 1980, the earliest date in a ZIP file. With a fixed date, the same source gives the same wheel.
pub(super) const SOURCE_DATE_EPOCH: &str = "315532800";

/// A temporary conda environment on this machine, in which pip runs to find out which wheels are needed. All paths are
/// absolute.
pub struct StagingEnvironment<'a> {
    pub micromamba: &'a Path,
    /// An empty folder, which receives the environment and the wheels.
    pub scratch: &'a Path,
    /// The folder of the environment file, to which requirements are relative.
    pub base: &'a Path,
    /// The oldest glibc that the wheels have to run on.
    pub glibc: &'a str,
}

impl StagingEnvironment<'_> {
    /// Returns the wheels that pip adds to the conda packages with these URLs, sorted by name.
    pub async fn wheels(&self, urls: &[String], requirements: &Requirements) -> anyhow::Result<Vec<PathBuf>> {
        self.create(urls).await?;
        // Install the requirements first, only to learn which packages and versions pip chooses.
        let before = self.distributions()?;
        let mut install = self.pip("install", &requirements.options, &requirements.packages)?;
        // The prefix overrides any other destination in the user's settings.
        install.args(["--no-compile", "--no-warn-script-location", "--prefix"]).arg(self.prefix());
        run("pip install", &mut install).await?;
        let after = self.distributions()?;
        let pins = after.difference(&before).map(|(path, _)| pin(path)).collect::<anyhow::Result<Vec<_>>>()?;
        if pins.is_empty() {
            return Ok(Vec::new());
        }

        // Then have pip download or build a wheel of exactly each of those.
        let pins = Vec::from_iter(pins.into_iter().map(|pin| with_hashes(pin, &requirements.packages)));
        let mut wheel = self.pip("wheel", &requirements.options, &pins)?;
        run("pip wheel", wheel.args(["--no-deps", "--wheel-dir"]).arg(self.scratch.join("wheels"))).await?;
        let wheels = self.find("wheels/*.whl")?;
        ensure!(
            wheels.len() == pins.len(),
            "pip made {} wheels for {} packages; expected one wheel per package",
            wheels.len(),
            pins.len()
        );
        Ok(wheels)
    }

    fn prefix(&self) -> PathBuf {
        self.scratch.join(PREFIX)
    }

    fn find(&self, pattern: &str) -> anyhow::Result<Vec<PathBuf>> {
        let folder = glob::Pattern::escape(&self.scratch.to_string_lossy());
        Ok(glob::glob(&format!("{folder}/{pattern}"))?.collect::<Result<_, _>>()?)
    }

    /// Installs the conda packages with these URLs, which must include a recent enough pip.
    async fn create(&self, urls: &[String]) -> anyhow::Result<()> {
        let pip_version = urls.iter().find_map(|url| version(url.rsplit('/').next()?.strip_prefix("pip-")?));
        let (major, minor) = PIP_VERSION_MIN;
        ensure!(pip_version >= Some(PIP_VERSION_MIN), "the conda packages must include pip {major}.{minor} or later");

        // pip asks a module named `_manylinux` which wheels are compatible (PEP 600). This one rejects those that need
        // a newer glibc than `self.glibc`, even if this machine could load them.
        let glibc = version(self.glibc).context("CONDA_OVERRIDE_GLIBC must be a version such as 2.17")?;
        let module = format!("def manylinux_compatible(major, minor, arch):\n    return (major, minor) <= {glibc:?}\n");
        fs::write(self.scratch.join("_manylinux.py"), module)?;

        let list = self.scratch.join("list.txt");
        fs::write(&list, format!("@EXPLICIT\n{}\n", urls.join("\n")))?;
        let mut create = Command::new(self.micromamba);
        create.args(["create", "--no-pyc", "--yes", "--quiet", "--prefix"]).arg(self.prefix()).arg("--file").arg(list);
        create.env("MAMBA_SKIP_RUN_LINK_SCRIPTS", "true");
        run("micromamba create", &mut create).await
    }

    /// Returns a pip command for the activated environment, which sees none of the user's own packages.
    fn pip(&self, action: &str, options: &[String], packages: &[String]) -> anyhow::Result<Command> {
        let file = self.scratch.join("requirements.txt");
        fs::write(&file, [options, packages].concat().join("\n"))?;
        let mut command = Command::new(self.micromamba);
        command.args(["run", "--prefix"]).arg(self.prefix()).arg(self.prefix().join("bin/python"));
        command.args(["-m", "pip", action, "--quiet", "--no-input", "--disable-pip-version-check", "-r"]).arg(file);
        command.current_dir(self.base).env_remove("PYTHONHOME").env("PYTHONPATH", self.scratch).envs([
            ("PYTHONNOUSERSITE", "1"),
            ("PIP_USER", "0"),
            ("PIP_REQUIRE_VIRTUALENV", "0"),
            ("SOURCE_DATE_EPOCH", SOURCE_DATE_EPOCH),
        ]);
        Ok(command)
    }

    /// Returns the metadata folder of each installed Python package, and when it was written.
    fn distributions(&self) -> anyhow::Result<BTreeSet<(PathBuf, SystemTime)>> {
        // Paths are canonicalized because conda links `lib/python3.1` to `lib/python3.12`, so the pattern finds each
        // package twice.
        let stamp = |path: PathBuf| Ok((path.canonicalize()?, path.metadata()?.modified()?));
        self.find(&format!("{PREFIX}/lib/py*/site-packages/*.*-info"))?.into_iter().map(stamp).collect()
    }
}

/// Parses the first two numbers of a version.
fn version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split(['.', '-']);
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Returns the requirement for exactly the package that has this metadata folder.
fn pin(metadata: &Path) -> anyhow::Result<String> {
    let stem = metadata.file_stem().unwrap_or_default().to_string_lossy();
    let mut parts = stem.split('-');
    let (name, version) = parts
        .next()
        .zip(parts.next())
        .with_context(|| format!("the metadata folder of the pip package {stem} has no version in its name"))?;
    // Reject a package without `.dist-info`. It does not record its origin, so pinning it by name could fetch a
    // different package from the index.
    ensure!(
        metadata.extension().is_some_and(|extension| extension == "dist-info"),
        "pip could not build a wheel of {name}; add `wheel` to the conda packages, or use a newer pip"
    );
    let origin = metadata.join("direct_url.json");
    if !origin.try_exists()? {
        return Ok(format!("{name}=={version}"));
    }
    let url = direct_url(&serde_json::from_slice(&fs::read(origin)?)?);
    Ok(format!("{name} @ {}", url.with_context(|| format!("pip did not record the URL of {name}"))?))
}

/// Returns the requirement with which to download a pinned package. That is the user's own `lines` for the package if
/// they have `--hash` options, so that pip checks the download against them, and otherwise `pin`.
fn with_hashes(pin: String, lines: &[String]) -> String {
    let name = package_name(&pin);
    let hashed = lines.iter().filter(|line| line.contains("--hash") && package_name(line) == name);
    let hashed = Vec::from_iter(hashed.map(String::as_str));
    if hashed.is_empty() { pin } else { hashed.join("\n") }
}

/// Returns the normalized name at the start of a requirement (PEP 503).
fn package_name(requirement: &str) -> String {
    let name = requirement.split(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c)).next();
    name.unwrap_or_default().to_ascii_lowercase().replace(['_', '.'], "-")
}

/// Converts a package's `direct_url.json` to a URL that pip can install.
///
/// Source: the Direct URL Data Structure of the Python packaging specifications.
fn direct_url(origin: &Value) -> Option<String> {
    let mut url = origin["url"].as_str()?.to_owned();
    if let Some(vcs) = origin["vcs_info"]["vcs"].as_str() {
        url = format!("{vcs}+{url}@{}", origin["vcs_info"]["commit_id"].as_str()?);
    }
    if let Some(folder) = origin["subdirectory"].as_str() {
        url = format!("{url}#subdirectory={folder}");
    }
    Some(url)
}

/// Runs an external command with a time limit. If it fails, the error calls it `name`, and quotes the end of its
/// stderr.
pub(super) async fn run(name: &str, command: &mut Command) -> anyhow::Result<()> {
    let output = tokio::time::timeout(STEP_TIME_MAX, command.stdin(Stdio::null()).kill_on_drop(true).output())
        .await
        .with_context(|| format!("`{name}` did not finish within {} s", STEP_TIME_MAX.as_secs()))?
        .with_context(|| format!("cannot run `{name}`"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    let lines = Vec::from_iter(errors.trim().lines());
    let tail = &lines[lines.len().saturating_sub(QUOTED_LINES_MAX)..];
    ensure!(output.status.success(), "`{name}` failed: {}", tail.join("\n"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pin_keeps_the_hashes_of_its_own_package() {
        let lines = ["Ruamel.Yaml[jinja2]==1 --hash=sha256:a", "ruamel.yaml.clib==2 --hash=sha256:b"].map(String::from);
        assert_eq!(with_hashes("ruamel_yaml==1".into(), &lines), lines[0]);
        assert_eq!(with_hashes("six==1".into(), &["six".into()]), "six==1");
    }

    #[test]
    fn branch_is_pinned_to_the_commit_that_was_installed() {
        let vcs = serde_json::json!({"vcs": "git", "requested_revision": "main", "commit_id": "7921be1"});
        let origin = serde_json::json!({"url": "ssh://host/a.git", "vcs_info": vcs, "subdirectory": "b"});
        assert_eq!(direct_url(&origin).as_deref(), Some("git+ssh://host/a.git@7921be1#subdirectory=b"));
    }
}
