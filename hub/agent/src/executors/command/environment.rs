//! Builds the command line and the environment variables of a task, and explains why its program could not be started.

use super::sandboxes::Provided;
use crate::attempt::Identity;
use crate::executors::gpus;
use crate::machine::disk;
use crate::runner::{self, Isolation, ProcessSpec, SandboxPolicy, Workspace, readable};
use forge_event::{FailureCode, Resources};
use forge_kernels::host::Stop;
use forge_tasks::command::in_place::ENVIRONMENT;
use forge_tasks::command::{InputFile, check_path};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;

/// The variables of the agent that tasks inherit, besides [those that locate software](readable::software_variables).
pub(crate) const INHERITED: &str = "AR CC CFLAGS CONDA_PREFIX CPPFLAGS CXX CXXFLAGS FC FFLAGS JAVA_HOME LDFLAGS \
    LOADEDMODULES PATH PYENV_VERSION VIRTUAL_ENV";
const DEFAULTS: [(&str, &str); 6] = [
    // The locale and the time zone are not inherited, or sort orders and dates would differ between agents.
    ("LANG", "C.UTF-8"),
    ("TZ", "UTC"),
    ("PATH", "/usr/local/bin:/usr/bin:/bin"),
    // Python buffers its output when that goes to a pipe, which would delay a running task's logs.
    ("PYTHONUNBUFFERED", "1"),
    ("LOGNAME", runner::USER),
    ("USER", runner::USER),
];
/// The variables that tell libraries how many CPUs to use. Without them, each task would use all of the machine's.
const THREAD_COUNTS: &str = "BLIS_NUM_THREADS CARGO_BUILD_JOBS CMAKE_BUILD_PARALLEL_LEVEL DASK_NUM_WORKERS \
    DOTNET_PROCESSOR_COUNT FORGE_CPUS GOMAXPROCS ITK_GLOBAL_DEFAULT_NUMBER_OF_THREADS JULIA_CPU_THREADS \
    JULIA_NUM_THREADS LOKY_MAX_CPU_COUNT MC_CORES MKL_NUM_THREADS NUMBA_NUM_THREADS NUMEXPR_NUM_THREADS \
    OMP_NUM_THREADS OPENBLAS_NUM_THREADS POLARS_MAX_THREADS PYTHON_CPU_COUNT RAYON_NUM_THREADS \
    R_DATATABLE_NUM_THREADS TF_NUM_INTRAOP_THREADS TOKIO_WORKER_THREADS VECLIB_MAXIMUM_THREADS";
/// The thread-count variables of libraries that fall back to `OMP_NUM_THREADS` when their own variable is not set.
const OPENMP_FOLLOWERS: [&str; 4] =
    ["BLIS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS", "OPENBLAS_NUM_THREADS"];
/// The part of a task's memory that a garbage-collected heap may take. The rest is for code, stacks and buffers.
const HEAP_PERCENT: u64 = 75;
/// The maximum length of a `#!` line that Linux reads.
const INTERPRETER_BYTES_MAX: u64 = 256;
/// Maximum number of repositories among a task's inputs that Git is told to trust.
const REPOSITORIES_MAX: usize = 256;

/// Makes Git trust the repositories among a task's inputs, and returns the variables that the task needs for that. Under
/// an agent that runs as root, read-only inputs belong to another user than the task, which Git rejects. Source:
/// `safe.directory` in git-config(1).
///
/// The variables apply whatever the task's `HOME` is. Git clears them before it reads the source of a clone or a fetch,
/// so the repositories are also listed in `~/.gitconfig`.
pub fn trust_repositories<'a>(
    inputs: impl Iterator<Item = &'a InputFile>,
    workspace: &Workspace,
) -> Result<Vec<(String, String)>, Stop> {
    let repositories =
        inputs.filter_map(|input| input.path().strip_suffix("/HEAD")).filter(|path| path.ends_with(".git"));
    let mut variables = BTreeMap::new();
    let mut settings = String::new();
    for (index, repository) in repositories.take(REPOSITORIES_MAX).enumerate() {
        let [work, ..] = workspace.directories();
        let path = format!("{work}/{repository}");
        variables.insert(format!("GIT_CONFIG_KEY_{index}"), "safe.directory".to_owned());
        variables.insert(format!("GIT_CONFIG_VALUE_{index}"), path.trim_end_matches("/.git").to_owned());
        variables.insert("GIT_CONFIG_COUNT".to_owned(), (index + 1).to_string());
        // Some versions of Git compare paths without normalising them, and `git clone .` uses the second spelling.
        for spelling in [path, format!("{work}/./{repository}")] {
            let escaped = spelling.replace('\\', "\\\\").replace('"', "\\\"");
            settings.push_str(&format!("[safe]\ndirectory = \"{escaped}\"\n"));
        }
    }
    if !settings.is_empty() {
        let written = workspace.add_setting(".gitconfig", &settings);
        written.map_err(|error| disk::fault(FailureCode::ScratchUnwritable, "the scratch directory", &error))?;
    }
    Ok(variables.into_iter().collect())
}

/// Returns the variables that keep runtimes from sizing their heaps by the machine's memory. Their own flags take precedence.
fn heap_sizes(Resources { cpus, memory_bytes, .. }: Resources) -> Vec<(String, String)> {
    let mib = memory_bytes >> 20;
    let heap_mib = mib * HEAP_PERCENT / 100;
    if heap_mib == 0 {
        return Vec::new();
    }
    // Java 8 before update 191 lacks some of these flags. `IgnoreUnrecognizedVMOptions` lets it start anyway.
    let java = format!(
        "-XX:+IgnoreUnrecognizedVMOptions -XX:ActiveProcessorCount={cpus} -XX:MaxRAM={mib}m -XX:MaxRAMPercentage={HEAP_PERCENT}.0"
    );
    let variables = [
        ("FORGE_MEMORY_MIB", mib.to_string()),
        ("GOMEMLIMIT", format!("{heap_mib}MiB")),
        ("JAVA_TOOL_OPTIONS", java),
        ("JULIA_HEAP_SIZE_HINT", format!("{heap_mib}M")),
        ("NODE_OPTIONS", format!("--max-old-space-size={heap_mib}")),
    ];
    variables.map(|(name, value)| (name.into(), value)).into()
}

/// What all tasks of an agent start with: the environment variables that they inherit, and the wrapper program
/// (launcher), if the agent's owner has configured one.
#[derive(Debug)]
pub struct Environment {
    /// A wrapper program and its arguments, which are prepended to each task's command line.
    launcher: Vec<String>,
    variables: BTreeMap<String, String>,
}

impl Environment {
    /// Collects the variables that tasks inherit from this process. `launcher` is prepended to each command line.
    pub fn new(launcher: Vec<String>, policy: &SandboxPolicy) -> Environment {
        let mut variables = BTreeMap::from(DEFAULTS.map(|(name, value)| (name.to_owned(), value.to_owned())));
        variables.extend(readable::software_variables(policy));
        variables.extend(INHERITED.split(' ').filter_map(|name| Some((name.to_string(), std::env::var(name).ok()?))));
        let user_base = readable::python_user_base().and_then(|base| base.into_os_string().into_string().ok());
        if let Some(base) = user_base {
            variables.insert("PYTHONUSERBASE".into(), base);
        }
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

    /// Returns the paths that a task may read, given the `name` of its program on the `PATH`.
    pub fn readable(&self, name: Option<&str>, policy: &SandboxPolicy) -> Vec<PathBuf> {
        let mut paths = readable::for_commands(policy);
        if let Some(program) = name.and_then(|name| self.find(name)) {
            paths.extend(readable::for_program(program));
        }
        if let Some(launcher) = self.launcher.first().and_then(|name| self.find(name)) {
            paths.extend(readable::for_program(launcher.clone()));
            paths.push(launcher);
        }
        paths
    }

    /// Returns the command line and the environment with which to start a task. The job's `own_variables` override the
    /// agent's, except for the variable that selects the visible GPUs and those that identify the attempt.
    pub fn program(
        &self,
        argv: &[String],
        own_variables: &[(String, String)],
        identity: Identity,
        reserved: Resources,
        visible_gpus: String,
        provided: &Provided,
        workspace: &Workspace,
    ) -> ProcessSpec {
        let mut variables =
            BTreeMap::from_iter(THREAD_COUNTS.split(' ').map(|name| (name.to_owned(), reserved.cpus.to_string())));
        if let Some(submitter) = &provided.submitter {
            // As under Slurm, the thread counts that the user has exported apply. The variables of libraries that fall
            // back to `OMP_NUM_THREADS` are not set either, because they would override the user's value.
            let is_exported = |name: &str| submitter.variables.iter().any(|(exported, _)| exported == name);
            variables.retain(|name, _| !is_exported(name) && !OPENMP_FOLLOWERS.contains(&name.as_str()));
        }
        variables.extend(gpus::share_variables(reserved));
        let is_host = workspace.isolation() == Isolation::Host;
        if let Some(submitter) = &provided.submitter {
            let [.., own_scratch] = workspace.directories();
            // The workspace's path can be too long for a socket.
            let scratch = if is_host { crate::machine::temp_dir().display().to_string() } else { own_scratch };
            variables.insert("TMPDIR".into(), scratch);
            variables.insert(gpus::VARIABLE.into(), String::new());
            variables = submitter.variables.clone().into_iter().chain(variables).collect();
            variables.entry("PATH".into()).or_insert_with(|| self.search_path().into());
            variables.entry("PYTHONUNBUFFERED".into()).or_insert_with(|| "1".into());
        } else if is_host {
            variables.insert("PYTHONUNBUFFERED".into(), "1".into());
            variables.extend(crate::machine::variables().filter(|(name, _)| name != "FORGE_AGENT_TOKEN"));
        } else {
            variables.extend(DEFAULTS.map(|(name, value)| (name.to_owned(), value.to_owned())));
            variables.extend(heap_sizes(reserved));
            // A job with its own image or conda environment gets that software's variables instead of the agent's,
            // whose search paths would mix in this machine's libraries.
            variables
                .extend(provided.software.as_ref().map_or(&self.variables, |software| &software.variables).clone());
            variables.extend(["PWD", "HOME", "TMPDIR"].map(String::from).into_iter().zip(workspace.directories()));
            variables.extend(workspace.unlinked_cache.clone().map(|path| ("XDG_CACHE_HOME".into(), path)));
        }
        variables.extend(own_variables.iter().filter(|(name, _)| name != ENVIRONMENT).cloned());
        if workspace.has_image() && reserved.gpu_permille > 0 {
            for name in ["PATH", "LD_LIBRARY_PATH"] {
                let paths = variables.entry(name.into()).or_default();
                *paths = format!("{paths}:{}", gpus::DRIVER_MOUNT).trim_start_matches(':').into();
            }
        }

        // An empty list hides all GPUs. Only a task that runs directly on the host keeps its own setting in that case.
        if !is_host || !visible_gpus.is_empty() {
            variables.insert(gpus::VARIABLE.into(), visible_gpus);
        }
        variables.extend(identity.map(|(name, value)| (name.to_owned(), value)));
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
            return Stop::failed(FailureCode::LauncherFailed, detail);
        }
        let relative = name.trim_start_matches("./");
        let input_file = check_path(relative).ok().and_then(|()| workspace.open_file(relative).ok());
        let is_bare_name = !name.contains('/');
        let code = match errno {
            Errno::NOENT if input_file.is_some() && !is_bare_name => FailureCode::InterpreterNotFound,
            Errno::NOENT => FailureCode::ProgramNotFound,
            Errno::TOOBIG => FailureCode::ArgumentsTooLong,
            _ => FailureCode::ProgramNotStarted,
        };
        let why = match (errno, input_file) {
            _ if workspace.runs_in_place() => errno.to_string(),
            (Errno::NOENT, None) if workspace.has_image() => {
                "the image does not have this program, or lacks its interpreter".into()
            }
            (Errno::NOENT, Some(_)) if workspace.has_image() && !is_bare_name => {
                "the image does not have its interpreter or dynamic loader".into()
            }
            (Errno::NOENT, Some(_)) if is_bare_name => {
                format!("the program is not on the agent's PATH; to run the input file of that name, write `./{name}`")
            }
            (Errno::NOENT, Some(file)) => {
                let mut head = Vec::new();
                let _ = file.take(INTERPRETER_BYTES_MAX).read_to_end(&mut head);
                match String::from_utf8_lossy(&head).strip_prefix("#!").and_then(|rest| rest.split('\n').next()) {
                    Some(line) if line.ends_with('\r') => {
                        "the script has Windows line endings (CRLF), which break its `#!` line; convert them to LF"
                            .into()
                    }
                    Some(line) => format!("its interpreter {:?} is not in the agent's sandbox", line.trim()),
                    None => {
                        "the agent does not have the program's dynamic loader; link it statically, or run it in an \
                         image"
                            .into()
                    }
                }
            }
            (Errno::NOENT | Errno::ACCESS, _) if is_bare_name => match self.find(name) {
                Some(path) => {
                    format!(
                        "the sandbox's user cannot reach {}, or an interpreter or link target that this program needs",
                        path.display()
                    )
                }
                None => "the program is not on the agent's PATH".into(),
            },
            (Errno::NOENT | Errno::ACCESS, None) if name.starts_with('/') => {
                "the agent's sandbox has no such program".into()
            }
            (Errno::NOENT, None) => "the file is not among the task's inputs".into(),
            (Errno::ACCESS, Some(_)) => "the file is not executable".into(),
            (Errno::NOEXEC, _) => {
                format!("the program was not built for {} on {}", std::env::consts::OS, std::env::consts::ARCH)
            }
            (Errno::TOOBIG, _) => {
                "an argument or a variable is too long for the operating system's limit on starting a program".into()
            }
            _ => errno.to_string(),
        };
        Stop::failed(code, format!("cannot run `{name}`: {why}"))
    }
}
