//! Finds the Python interpreters of this machine, and uv.
//!
//! Each candidate is run, because its name proves nothing: pyenv has shims for versions that are not active.

use crate::machine::stamp::Stamp;
use crate::machine::tool;
use crate::runner::{on_path, readable};
use serde::Deserialize;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

/// The minor versions of Python 3 that are looked for on the `PATH`. Workers do not run on earlier ones.
const MINOR_VERSIONS: RangeInclusive<u32> = 10..=30;
/// Timeout for an interpreter or uv to say which version it is.
const PROBE_TIME_MAX: Duration = Duration::from_secs(30);
/// Prints a [`Probe`].
const PROBE: &str = "import json, sys
print(json.dumps(dict(implementation=sys.implementation.name, version=sys.version_info[:2], executable=sys.executable,
    base_prefix=sys.base_prefix, path=sys.path)))";

#[derive(Deserialize)]
struct Probe {
    implementation: String,
    version: (u32, u32),
    executable: String,
    base_prefix: PathBuf,
    path: Vec<PathBuf>,
}

/// A Python interpreter that has been run and found to be suitable for workers.
#[derive(Clone, Debug)]
pub struct Python {
    /// Such as `3.11`.
    pub(super) version: String,
    /// Absolute. Links are not resolved, because that would leave a virtual environment.
    pub(super) executable: String,
    /// The stamp that the executable had when it was probed.
    pub(super) stamp: Option<Stamp>,
    /// What it needs to run with its own packages.
    pub(super) readable: Vec<PathBuf>,
    /// What a virtual environment that is made from it needs.
    pub(super) base_readable: Vec<PathBuf>,
}

/// Why a program cannot be one of an agent's interpreters.
#[derive(Debug, thiserror::Error)]
#[error("`{}` {reason}", .program.display())]
pub struct PythonError {
    program: PathBuf,
    reason: String,
}

impl Python {
    /// Runs each of `programs`, which are paths or names on the `PATH`, to find out which interpreter it is.
    ///
    /// # Errors
    /// Fails if one is not CPython 3.10 or later, or if two have the same minor version.
    pub fn probe_all(programs: &[PathBuf]) -> Result<Vec<Python>, PythonError> {
        let mut pythons: Vec<Python> = Vec::new();
        for program in programs {
            let python = Python::probe(program)?;
            if let Some(Python { version, executable, .. }) = pythons.iter().find(|p| p.version == python.version) {
                let reason = format!("is Python {version}, and so is `{executable}`; pass one interpreter per version");
                return Err(PythonError { program: program.clone(), reason });
            }
            pythons.push(python);
        }
        Ok(pythons)
    }

    pub(super) fn is_unchanged(&self) -> bool {
        Stamp::of(&self.executable) == self.stamp
    }

    fn probe(program: &Path) -> Result<Python, PythonError> {
        let error = |reason: String| PythonError { program: program.into(), reason };
        let output = tool::run(tool::command(program).args(["-I", "-c", PROBE]), PROBE_TIME_MAX);
        let output = output.map_err(|failure| error(failure.to_string()))?;
        // Start-up files may print something too.
        let probe = output.lines().find_map(|line| serde_json::from_str::<Probe>(line).ok());
        let Probe { implementation, version: (major, minor), executable, base_prefix, path } =
            probe.ok_or_else(|| error("is not a Python interpreter".into()))?;
        let oldest = *MINOR_VERSIONS.start();
        if implementation != "cpython" || (major, minor) < (3, oldest) {
            return Err(error(format!("is {implementation} {major}.{minor}; expected CPython 3.{oldest} or later")));
        }
        let base_readable = readable::installation(&base_prefix.join("bin"));
        let mut own = base_readable.clone();
        own.extend(Path::new(&executable).parent().into_iter().flat_map(readable::installation));
        own.extend(readable::for_program(executable.clone().into()));
        // The other entries are the projects of editable installs, which may hold secrets. Clients send that code.
        own.extend(
            path.into_iter().filter(|entry| entry.ends_with("site-packages") || entry.ends_with("dist-packages")),
        );
        Ok(Python {
            version: format!("{major}.{minor}"),
            stamp: Stamp::of(&executable),
            executable,
            readable: own,
            base_readable,
        })
    }
}

/// Returns an agent's interpreters: those that its owner has named, or else those on the `PATH`.
pub fn pythons(named: &[Python]) -> &[Python] {
    static ON_PATH: OnceLock<Vec<Python>> = OnceLock::new();
    if named.is_empty() { ON_PATH.get_or_init(|| search(&search_path())) } else { named }
}

fn search_path() -> String {
    std::env::var("PATH").unwrap_or_default()
}

/// Returns one interpreter of each minor version. `python3` has priority, so an active virtual environment is chosen.
pub(super) fn search(search_path: &str) -> Vec<Python> {
    let names = std::iter::once("python3".to_owned()).chain(MINOR_VERSIONS.map(|minor| format!("python3.{minor}")));
    let programs = names.filter_map(|name| on_path(&name, search_path).next());
    let probed: Vec<_> = std::thread::scope(|scope| {
        let probes = Vec::from_iter(programs.map(|program| scope.spawn(move || Python::probe(&program))));
        probes.into_iter().map(|probe| probe.join().expect("a probe does not panic")).collect()
    });
    let mut pythons: Vec<Python> = Vec::new();
    for python in probed {
        match python {
            Ok(python) if pythons.iter().all(|known| known.version != python.version) => pythons.push(python),
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "skipping an interpreter"),
        }
    }
    pythons
}

/// Finds uv on the `PATH`, or next to an interpreter, where `pip install uv` puts it.
pub fn uv(pythons: &[Python]) -> Option<PathBuf> {
    let neighbours = pythons.iter().map(|python| Path::new(&python.executable).with_file_name("uv"));
    let candidates = Vec::from_iter(on_path("uv", &search_path()).chain(neighbours));
    let works = |uv: &PathBuf| tool::run(tool::command(uv).arg("--version"), PROBE_TIME_MAX).is_ok();
    candidates.into_iter().filter_map(|uv| std::path::absolute(uv).ok()).find(works)
}

/// Returns the software that an agent declares for its interpreters, such as `python-3.11` and `uv`, and logs them.
pub fn software(named: &[Python]) -> Vec<String> {
    let pythons = pythons(named);
    if pythons.is_empty() {
        tracing::info!("this agent runs no Python functions, because it found no interpreter; pass --python");
        return Vec::new();
    }
    let has_uv = uv(pythons).is_some();
    for Python { version, executable, .. } in pythons {
        tracing::info!(%version, %executable, uv = has_uv, "accepting Python functions");
    }
    let versions = pythons.iter().map(|python| format!("python-{}", python.version));
    versions.chain(has_uv.then(|| forge_adapters::python::UV.to_owned())).collect()
}
