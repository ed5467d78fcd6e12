//! `--packages`: turns requirements, requirements files and projects into the list that agents install with uv.

use super::requirements::Requirements;
use crate::terminal::fail::Failure;
use crate::terminal::output;
use anyhow::{Context as _, ensure};
use forge_tasks::command::software::Wheel;
use forge_tasks::python::is_requirement;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::process::Command;

const PROJECT_FILE: &str = "pyproject.toml";
const LOCK_FILE: &str = "uv.lock";
/// A value of `--packages` with one of these extensions is treated as a file, although it would also be a valid package
/// name.
const EXTENSIONS: [&str; 4] = [".txt", ".in", ".toml", ".lock"];

/// The fields of a command's spec that describe its virtual environment.
#[derive(Default, Serialize, Deserialize)]
pub struct VirtualEnvironment {
    pub packages: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub python: Option<String>,
    pub wheels: Option<Vec<Wheel>>,
}

impl VirtualEnvironment {
    /// Reads the values of `--packages`.
    pub fn read(values: &[String]) -> Result<VirtualEnvironment, Failure> {
        let mut environment = VirtualEnvironment::default();
        for value in values {
            environment.add(value).map_err(|error| Failure::usage(format!("`--packages {value}`: {error:#}")))?;
        }
        Ok(environment)
    }

    fn add(&mut self, value: &str) -> anyhow::Result<()> {
        let packages = self.packages.get_or_insert_default();
        let path = Path::new(value);
        if let Some(version) = value.strip_prefix("python==") {
            self.python = Some(version.into());
        } else if let Some(folder) = project_folder(path) {
            packages.extend(of_project(folder)?);
            if self.python.is_none() {
                self.python = pinned_python(folder);
            }
        } else if value.ends_with(".json") {
            let record = std::fs::read(path).context("cannot read the file")?;
            let record: VirtualEnvironment =
                serde_json::from_slice(&record).context("expected a JSON file written by `forge software resolve`")?;
            packages.extend(record.packages.unwrap_or_default());
            self.python = record.python.or(self.python.take());
        } else if EXTENSIONS.iter().any(|extension| value.ends_with(extension)) {
            let text = std::fs::read_to_string(path).context("cannot read the file")?;
            packages.extend(parse(&text, path.parent().unwrap_or(path))?);
        } else {
            ensure!(
                is_requirement(value),
                "expected a requirement such as 'numpy>=2', a requirements file, or a folder with a {PROJECT_FILE}"
            );
            packages.push(value.into());
        }
        // Sort the packages, so that the same requirements in another order give the same spec and do not prevent
        // reuse.
        packages.sort();
        packages.dedup();
        Ok(())
    }
}

/// Returns the folder of the Python project that `path` refers to, or `None` if there is none. `path` may be the folder
/// itself, its `pyproject.toml` or its `uv.lock`.
fn project_folder(path: &Path) -> Option<&Path> {
    if path.join(PROJECT_FILE).is_file() {
        return Some(path);
    }
    let is_project_file = path.ends_with(PROJECT_FILE) || path.ends_with(LOCK_FILE);
    if is_project_file && path.is_file() { path.parent() } else { None }
}

/// Returns a project's dependencies, at their locked versions if it has a lock file.
fn of_project(folder: &Path) -> anyhow::Result<Vec<String>> {
    if folder.join(LOCK_FILE).is_file() {
        return parse(&export_lock(folder)?, folder);
    }
    let settings: toml::Table = toml::from_str(&std::fs::read_to_string(folder.join(PROJECT_FILE))?)?;
    let declared = settings.get("project").and_then(|project| project.get("dependencies"));
    let declared = declared.context("the project has no `project.dependencies`; name a requirements file instead")?;
    // Without a lock file, a dependency from `tool.uv.sources` would be looked up by name on the package index, where
    // that name may belong to a stranger.
    let sources = settings.get("tool").and_then(|tool| tool.get("uv")?.get("sources"));
    ensure!(sources.is_none(), "the project has `tool.uv.sources`, but no {LOCK_FILE}; run `uv lock`");
    parse(&Vec::<String>::deserialize(declared.clone())?.join("\n"), folder)
}

/// Has uv convert a lock file to a requirements file, because the format of the former is private to uv.
fn export_lock(folder: &Path) -> anyhow::Result<String> {
    let uv = forge_agent::Pythons::default().find_uv().context("reading a lock file needs uv on the PATH")?;
    let mut export = Command::new(uv);
    export.args(["export", "--frozen", "--offline", "--color=never", "--no-default-groups", "--no-emit-project"]);
    // Start from `.`, because `folder` is empty if the user gave a bare file name.
    export.current_dir(Path::new(".").join(folder));
    let exported = export.output().context("cannot run uv")?;
    ensure!(exported.status.success(), "`uv export` failed: {}", String::from_utf8_lossy(&exported.stderr).trim());
    Ok(String::from_utf8(exported.stdout)?)
}

/// Returns the Python version, such as `3.12`, from a project's `.python-version` file. Returns `None` if the file is
/// missing, or names something else, such as an environment.
fn pinned_python(folder: &Path) -> Option<String> {
    let text = std::fs::read_to_string(folder.join(".python-version")).ok()?;
    let rest = text.lines().find_map(|line| line.strip_prefix("3."))?;
    let minor: u32 = rest.trim().split('.').next()?.parse().ok()?;
    Some(format!("3.{minor}"))
}

/// Returns the requirements in a requirements file and in those that it includes, without their hashes.
fn parse(text: &str, folder: &Path) -> anyhow::Result<Vec<String>> {
    let mut lines = Requirements::default();
    lines.add(text, folder)?;
    for option in &lines.options {
        // Print only the option's name, because its value may contain a password.
        let name = option.split([' ', '=', ':']).next().unwrap_or_default();
        output::warn(&format!(
            "{name} in the requirements has no effect: set it in uv's configuration, on this machine and on the agents"
        ));
    }
    let mut packages = Vec::new();
    for line in &lines.packages {
        let requirement = line.split("--hash").next().unwrap_or_default().trim();
        ensure!(
            is_requirement(requirement),
            "agents install only named packages from their index, and not {requirement:?}; \
             remove it, or use the `pip:` section of a conda environment file"
        );
        packages.push(requirement.to_owned());
    }
    Ok(packages)
}
