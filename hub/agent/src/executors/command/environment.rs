//! The command line and the environment of a task, and the reason if it does not start.

use super::gpus;
use crate::runner::{self, ProcessSpec, Workspace, readable, tree};
use forge_adapters::command::check_path;
use forge_event::LeaseId;
use forge_kernels::host::Stop;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;

/// The variables of the agent that tasks inherit, because they select its software and its locale.
const INHERITED: [&str; 9] =
    ["CONDA_PREFIX", "JAVA_HOME", "LANG", "LC_ALL", "LD_LIBRARY_PATH", "PATH", "PYENV_VERSION", "TZ", "VIRTUAL_ENV"];
const DEFAULTS: [(&str, &str); 5] = [
    ("LANG", "C.UTF-8"),
    ("PATH", "/usr/local/bin:/usr/bin:/bin"),
    // Python would otherwise hold back what it prints to a pipe.
    ("PYTHONUNBUFFERED", "1"),
    ("LOGNAME", runner::USER),
    ("USER", runner::USER),
];
/// The variables that tell libraries how many cores to use. Without them, each task would use all of the machine's.
const THREAD_COUNTS: [&str; 14] = [
    "BLIS_NUM_THREADS",
    "FORGE_CPUS",
    "GOMAXPROCS",
    "JULIA_NUM_THREADS",
    "LOKY_MAX_CPU_COUNT",
    "MKL_NUM_THREADS",
    "NUMBA_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "POLARS_MAX_THREADS",
    "PYTHON_CPU_COUNT",
    "RAYON_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
];
/// As much of a `#!` line as Linux reads.
const INTERPRETER_BYTES_MAX: u64 = 256;

/// What all tasks of an agent start with.
#[derive(Debug)]
pub struct Environment {
    /// The words that come before each command.
    launcher: Vec<String>,
    variables: BTreeMap<String, String>,
}

impl Environment {
    pub fn new(launcher: Vec<String>) -> Environment {
        let mut variables = BTreeMap::from(DEFAULTS.map(|(name, value)| (name.to_owned(), value.to_owned())));
        variables.extend(INHERITED.iter().filter_map(|name| Some((name.to_string(), std::env::var(name).ok()?))));
        let user_base = readable::python_user_base().and_then(|base| base.into_os_string().into_string().ok());
        variables.extend(user_base.map(|base| ("PYTHONUSERBASE".to_owned(), base)));
        Environment { launcher, variables }
    }

    /// Returns the agent's `PATH`.
    pub fn search_path(&self) -> &str {
        &self.variables["PATH"]
    }

    /// Looks up a name on the agent's `PATH`.
    fn find(&self, name: &str) -> Option<PathBuf> {
        runner::on_path(name, self.search_path()).next()
    }

    /// Returns what a task may read whose program has this `name` on the `PATH`.
    pub fn readable(&self, name: Option<&str>) -> Vec<PathBuf> {
        let launcher = self.launcher.first().and_then(|launcher| self.find(launcher));
        let programs = name.and_then(|name| self.find(name)).into_iter().chain(launcher.clone());
        programs.flat_map(readable::for_program).chain(launcher).chain(readable::for_commands()).collect()
    }

    /// Returns how to start a task. The job's own variables take precedence, except for its choice of GPUs.
    pub fn program(
        &self,
        argv: &[String],
        own_variables: &[(String, String)],
        lease: LeaseId,
        cores: u32,
        visible_gpus: String,
        workspace: &Workspace,
    ) -> ProcessSpec {
        let mut variables = self.variables.clone();
        variables.extend(THREAD_COUNTS.map(|name| (name.to_owned(), cores.to_string())));
        variables.extend(["PWD", "HOME", "TMPDIR"].map(String::from).into_iter().zip(workspace.directories()));
        variables.extend(own_variables.iter().cloned());
        let assigned = [
            ("FORGE_JOB", lease.job.to_string()),
            ("FORGE_ATTEMPT", lease.attempt.to_string()),
            (gpus::VARIABLE, visible_gpus),
        ];
        variables.extend(assigned.map(|(name, value)| (name.to_owned(), value)));
        let mut words = self.launcher.iter().chain(argv).cloned();
        let name = words.next().unwrap_or_default();
        let environment = variables.into_iter().collect();
        ProcessSpec {
            path: name.clone(),
            name,
            arguments: words.collect(),
            environment,
            readable: Vec::new(),
            stdout: None,
        }
    }

    /// Explains why the program `name` could not be executed. It reveals nothing about files outside the agent's `PATH`.
    pub fn not_started(&self, name: &str, errno: Errno, workspace: &Workspace) -> Stop {
        if let Some(launcher) = self.launcher.first() {
            let detail = format!("cannot run the agent's launcher `{launcher}`: {errno}");
            return Stop::failed("launcher-failed", detail);
        }
        let relative = name.trim_start_matches("./");
        let input = check_path(relative).ok().and_then(|()| tree::open_file(workspace.work(), relative).ok());
        let is_name = !name.contains('/');
        let code = match errno {
            Errno::NOENT if input.is_some() && !is_name => "interpreter-not-found",
            Errno::NOENT => "program-not-found",
            Errno::TOOBIG => "arguments-too-long",
            _ => "program-not-started",
        };
        let why = match (errno, input) {
            (Errno::NOENT, Some(_)) if is_name => {
                format!("it is not on the agent's PATH, and the input of that name is `./{name}`")
            }
            (Errno::NOENT, Some(file)) => {
                let mut head = Vec::new();
                let _ = file.take(INTERPRETER_BYTES_MAX).read_to_end(&mut head);
                match String::from_utf8_lossy(&head).strip_prefix("#!").and_then(|rest| rest.split('\n').next()) {
                    Some(line) if line.ends_with('\r') => "it has Windows line endings".into(),
                    Some(line) => format!("its interpreter {:?} is not in the agent's sandbox", line.trim()),
                    None => "the agent does not have its dynamic loader".into(),
                }
            }
            (Errno::NOENT | Errno::ACCESS, _) if is_name => match self.find(name) {
                Some(path) => {
                    format!("the sandbox's user cannot reach {} or what it refers to", path.display())
                }
                None => "it is not on the agent's PATH".into(),
            },
            (Errno::NOENT | Errno::ACCESS, None) if name.starts_with('/') => {
                "the agent's sandbox has no such program".into()
            }
            (Errno::NOENT, None) => "it is not among the task's inputs".into(),
            (Errno::ACCESS, Some(_)) => "it is not executable".into(),
            (Errno::NOEXEC, _) => {
                format!("it was not built for {} on {}", std::env::consts::OS, std::env::consts::ARCH)
            }
            (Errno::TOOBIG, _) => "an argument or a variable is too long".into(),
            _ => errno.to_string(),
        };
        Stop::failed(code, format!("cannot run `{name}`: {why}"))
    }
}
