//! Finds the Python interpreters of this machine, and uv.
//!
//! Each candidate is run to find out what it is, because its name is not reliable: pyenv, for example, has `python3.N`
//! shims for versions that are not active.

use crate::machine::stamp::{Memo, RETRY_INTERVAL, Stamp};
use crate::machine::{Finding, mounts, tool};
use crate::runner::{SandboxPolicy, on_path, readable};
use serde::Deserialize;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// The minor versions of Python 3 that are looked for on the `PATH`. Workers do not run on earlier ones.
const MINOR_VERSIONS: RangeInclusive<u32> = 10..=30;
/// Timeout for an interpreter or uv to say which version it is.
const PROBE_TIME_MAX: Duration = Duration::from_secs(30);
/// How long the agent waits before it again tries a `python3` program on the `PATH` that turned out not to be a working
/// interpreter. pyenv installs many such shims, and they are slow to run.
const SHIM_RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// The file names under which the package installer `uv` is looked for next to this program. A Forge release calls it
/// `forge-uv`, and pip installs it as `uv` along with Forge's wheel.
const BUNDLED_UV_NAMES: [&str; 2] = ["forge-uv", "uv"];
/// A Python script that prints the interpreter's version and paths as JSON, in the format of [`Probe`].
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
    /// The major and minor version, such as `3.11`.
    pub(super) version: String,
    /// The interpreter's absolute path. Links are not resolved, because they lead out of a virtual environment.
    pub(super) executable: String,
    /// The executable's size, mode and modification time when it was examined, by which a later change is detected.
    pub(super) stamp: Option<Stamp>,
    /// The paths that the interpreter has to read in order to run with its own packages.
    pub(super) readable: Vec<PathBuf>,
    /// The paths that a virtual environment based on this interpreter has to read.
    pub(super) base_readable: Vec<PathBuf>,
}

/// Why a program cannot be one of an agent's interpreters.
#[derive(Clone, Debug, thiserror::Error)]
#[error("`{}` {reason}", .program.display())]
pub struct PythonError {
    program: PathBuf,
    reason: String,
}

impl Python {
    pub(super) fn is_unchanged(&self) -> bool {
        Stamp::of(&self.executable) == self.stamp
    }

    /// Runs `program` to find out whether it is a supported CPython, and which paths it has to read.
    fn probe(program: &Path) -> Result<Python, PythonError> {
        let error = |reason: String| PythonError { program: program.into(), reason };
        let output = tool::run(tool::command(program).args(["-I", "-c", PROBE]), PROBE_TIME_MAX);
        let output = output.map_err(|failure| error(failure.to_string()))?;
        // Search all lines for the probe's JSON, because start-up files such as `sitecustomize.py` may print something
        // too.
        let probe = output.lines().find_map(|line| serde_json::from_str::<Probe>(line).ok());
        let Probe { implementation, version: (major, minor), executable, base_prefix, path } =
            probe.ok_or_else(|| error("is not a Python interpreter".into()))?;
        let oldest = *MINOR_VERSIONS.start();
        if implementation != "cpython" || (major, minor) < (3, oldest) {
            return Err(error(format!("is {implementation} {major}.{minor}; expected CPython 3.{oldest} or later")));
        }
        let base_readable = readable::installation(&base_prefix.join("bin"));
        let mut own_readable = base_readable.clone();
        if let Some(bin) = Path::new(&executable).parent() {
            own_readable.extend(readable::installation(bin));
        }
        own_readable.extend(readable::for_program(executable.clone().into()));
        // Of the entries of `sys.path`, grant only the package folders. Others can be the source trees of editable
        // installs, which may hold secrets. Clients send such code with their jobs instead.
        own_readable.extend(
            path.into_iter().filter(|entry| entry.ends_with("site-packages") || entry.ends_with("dist-packages")),
        );
        Ok(Python {
            version: format!("{major}.{minor}"),
            stamp: Stamp::of(&executable),
            executable,
            readable: own_readable,
            base_readable,
        })
    }
}

/// An agent's interpreters: those that its owner has named, or by default those on the `PATH`.
///
/// The interpreters are searched for again each time that they are needed, but are run to identify them only if they
/// have changed.
#[derive(Clone, Debug)]
pub struct Pythons {
    named: Vec<PathBuf>,
    search_path: String,
    probed: Arc<Memo<Vec<Result<Python, PythonError>>>>,
    uv: Arc<Memo<Option<PathBuf>>>,
}

impl Default for Pythons {
    /// Returns the interpreters on the `PATH`. All agents of this process share the results of probing them.
    fn default() -> Pythons {
        static ON_PATH: LazyLock<Pythons> = LazyLock::new(|| Pythons::on(&std::env::var("PATH").unwrap_or_default()));
        ON_PATH.clone()
    }
}

impl Pythons {
    pub(super) fn on(search_path: &str) -> Pythons {
        Pythons {
            named: Vec::new(),
            search_path: search_path.into(),
            probed: Memo::empty().into(),
            uv: Memo::empty().into(),
        }
    }

    /// Returns the set of interpreters that the agent's owner has listed in `programs`, as paths or as names on the
    /// `PATH`. An empty list selects all interpreters on the `PATH`. The paths are also marked as protected in
    /// `policy`, so that tasks cannot modify them through a writable volume.
    ///
    /// # Errors
    /// Fails if a program is not CPython 3.10 or later, or if two have the same minor version. A program that does not
    /// exist is accepted, because its file system may not be mounted yet.
    pub fn named(programs: &[PathBuf], policy: &mut SandboxPolicy) -> Result<Pythons, PythonError> {
        if programs.is_empty() {
            return Ok(Pythons::default());
        }
        for program in programs {
            let is_path = program.components().count() > 1;
            if is_path {
                policy.protect(program);
            }
        }
        let pythons = Pythons { named: programs.into(), ..Pythons::on(&Pythons::default().search_path) };

        // Probing a program on a mount that does not respond would hang, so skip the check.
        if !programs.iter().all(|program| mounts::responds(program)) {
            return Ok(pythons);
        }
        let unsuitable = pythons.probe().into_iter().filter_map(Result::err).find(|error| error.program.exists());
        match unsuitable {
            Some(error) => Err(error),
            None => Ok(pythons),
        }
    }

    /// Returns the programs to try. `python3` has priority, so an active virtual environment is chosen.
    fn candidates(&self) -> Vec<PathBuf> {
        let find = |name: &str| on_path(name, &self.search_path).next();
        if self.named.is_empty() {
            let names =
                std::iter::once("python3".to_owned()).chain(MINOR_VERSIONS.map(|minor| format!("python3.{minor}")));
            return names.filter_map(|name| find(&name)).collect();
        }
        let locate = |program: &PathBuf| program.to_str().filter(|name| !name.contains('/')).and_then(find);
        self.named.iter().map(|program| locate(program).unwrap_or_else(|| program.clone())).collect()
    }

    /// Returns, for each candidate program, its description as an interpreter or the reason why it cannot be used. If
    /// several have the same minor version, only the first is accepted.
    fn probe(&self) -> Vec<Result<Python, PythonError>> {
        let programs = self.candidates();
        let retry = if self.named.is_empty() { SHIM_RETRY_INTERVAL } else { RETRY_INTERVAL };
        let is_current = |result: &Result<Python, PythonError>, age| match result {
            Ok(python) => python.is_unchanged(),
            Err(_) => age < retry,
        };
        let probe_all = || {
            std::thread::scope(|scope| {
                let probes = Vec::from_iter(programs.iter().map(|program| scope.spawn(move || Python::probe(program))));
                probes.into_iter().map(|probe| probe.join().expect("a probe does not panic")).collect()
            })
        };
        let mut probed = self.probed.get(&programs, |all, age| all.iter().all(|one| is_current(one, age)), probe_all);

        // Reject each interpreter whose version an earlier one has.
        for (index, program) in programs.into_iter().enumerate() {
            let Ok(Python { version, .. }) = &probed[index] else { continue };
            if let Some(Python { executable, .. }) =
                probed[..index].iter().flatten().find(|first| first.version == *version)
            {
                let reason = format!("is Python {version}, and so is `{executable}`; pass one interpreter per version");
                probed[index] = Err(PythonError { program, reason });
            }
        }
        probed
    }

    /// Returns one interpreter of each minor version.
    pub(super) fn current(&self) -> Vec<Python> {
        self.probe().into_iter().flatten().collect()
    }

    /// Returns the uv that an agent with these interpreters would use.
    pub fn find_uv(&self) -> Option<PathBuf> {
        self.uv(&self.current())
    }

    /// Finds a working `uv`, the package installer. It looks on the `PATH`, then next to each interpreter (where `pip
    /// install uv` puts it), and then next to this program.
    pub(super) fn uv(&self, pythons: &[Python]) -> Option<PathBuf> {
        let mut paths = Vec::from_iter(on_path("uv", &self.search_path));
        paths.extend(pythons.iter().map(|python| Path::new(&python.executable).with_file_name("uv")));
        if let Ok(program) = std::env::current_exe() {
            paths.extend(BUNDLED_UV_NAMES.map(|name| program.with_file_name(name)));
        }
        let candidates = Vec::from_iter(paths.iter().filter(|uv| uv.exists()).flat_map(std::path::absolute));
        let works = |uv: &&PathBuf| tool::run(tool::command(uv).arg("--version"), PROBE_TIME_MAX).is_ok();

        // The first candidate that works is cached. If none does, they are tried again after `RETRY_INTERVAL`.
        self.uv.get(
            &candidates,
            |uv, age| uv.is_some() || age < RETRY_INTERVAL,
            || candidates.iter().find(works).cloned(),
        )
    }

    /// Reports on the interpreters and uv, and adds them to the agent's `software`, as in `python-3.11`.
    pub(crate) fn examine(&self, software: &mut Vec<String>) -> Vec<Finding> {
        let probed = self.probe();
        let pythons = Vec::from_iter(probed.iter().flatten().cloned());
        let mut findings = Vec::new();
        for Python { version, executable, .. } in &pythons {
            software.push(format!("python-{version}"));
            findings.push(Finding::ok(format!("Python {version} at {executable}")));
        }
        let mut errors = probed.into_iter().filter_map(Result::err);
        if !self.named.is_empty() {
            findings.extend(
                errors.map(|error| Finding::error(error.to_string(), "install that interpreter, or correct --python")),
            );
        } else if pythons.is_empty() {
            let summary = errors.next().map_or("no python3 is on the PATH".into(), |error| error.to_string());
            findings.push(Finding::note(
                summary,
                "to run Python functions, install Python 3.10 or later, or pass --python",
            ));
        }
        if pythons.is_empty() {
            return findings;
        }
        match self.uv(&pythons) {
            Some(uv) => {
                software.push(forge_tasks::python::UV.into());
                findings.push(Finding::ok(format!("uv at {}", uv.display())));
            }
            None => findings.push(Finding::note(
                "no working uv is on the PATH, next to Python or next to this program",
                "to run Python functions that need packages, put the release's `forge-uv` next to `forge`, or install uv",
            )),
        }
        findings
    }
}
