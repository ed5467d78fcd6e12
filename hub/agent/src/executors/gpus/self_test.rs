//! Tests that CUDA can be initialized in the way that a task would do it. A working `nvidia-smi` does not prove that,
//! because it needs access to far less than CUDA does.

use super::driver::{Gpu, GpuSources, TIME_MAX};
use super::{Assigned, READABLE, VARIABLE};
use crate::machine::Finding;
use crate::machine::tool::{self, ToolError};
use crate::runner::{
    Access, Action, End, InputSpace, Isolation, Limits, Observer, ProcessSpec, Sandbox, SharedInputs, Workspace,
    on_path, readable,
};
use forge_event::Resources;
use forge_kernels::host::{Bare, Stop};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The CUDA self-test. It prints a line before each step, so the last line says which step failed. It is written in
/// Python, so that it runs in the sandbox as a task's program would.
const SCRIPT: &str = r#"import ctypes
print("forge: cannot load libcuda.so.1")
cuda = ctypes.CDLL("libcuda.so.1")
print("forge: cuInit crashed")
status = cuda.cuInit(0)
name = ctypes.c_char_p()
if hasattr(cuda, "cuGetErrorName"):
    cuda.cuGetErrorName(status, ctypes.byref(name))
print("forge: cuInit returned error %d %s" % (status, (name.value or b"").decode()) if status else "forge: ok")"#;
const ARGUMENTS: [&str; 5] = ["-I", "-S", "-u", "-c", SCRIPT];
const NO_LIBRARY: &str = "cannot load libcuda.so.1";
const OUTPUT_BYTES_MAX: usize = 64 << 10;

/// Whether the CUDA self-test ran inside or outside the sandbox.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Place {
    Outside,
    Sandbox,
}

/// The outcome of the CUDA self-test.
#[derive(PartialEq, Debug)]
pub enum Verdict {
    Passed(Place),
    /// The test could not be run for this reason, which says nothing about the GPUs.
    Skipped(String),
    TimedOut,
    Failed(Place, String),
}

impl Verdict {
    /// Returns the verdict for the last step that [`SCRIPT`] has printed.
    fn of(output: &str, place: Place) -> Verdict {
        match output.lines().rev().find_map(|line| line.trim().strip_prefix("forge: ")) {
            Some("ok") => Verdict::Passed(place),
            Some(reason) => Verdict::Failed(place, reason.into()),
            None => Verdict::Skipped(format!("python3 failed ({})", output.lines().last().unwrap_or("no output"))),
        }
    }
}

impl From<Verdict> for Finding {
    fn from(verdict: Verdict) -> Finding {
        let repair = "look for the driver's errors with `sudo dmesg | grep NVRM`; after a driver upgrade, reboot";
        match verdict {
            Verdict::Passed(Place::Outside) => Finding::ok("CUDA starts on this machine"),
            Verdict::Passed(Place::Sandbox) => Finding::ok("CUDA starts in the sandbox"),
            Verdict::Skipped(reason) => Finding::warning(
                format!("the CUDA self-test was skipped: {reason}"),
                "the test needs the system's python3; install it",
            ),
            Verdict::TimedOut => Finding::error(format!("CUDA did not start within {} s", TIME_MAX.as_secs()), repair),
            Verdict::Failed(Place::Outside, reason) if reason == NO_LIBRARY => Finding::error(
                format!("CUDA does not start on this machine: {reason}"),
                "install the driver's CUDA library, or add its folder to the agent's LD_LIBRARY_PATH",
            ),
            Verdict::Failed(Place::Outside, reason) => {
                Finding::error(format!("CUDA does not start on this machine: {reason}"), repair)
            }
            Verdict::Failed(Place::Sandbox, reason) => Finding::error(
                format!("CUDA starts on this machine, but not in the sandbox: {reason}"),
                "check that all users can open /dev/nvidia*, and that LD_LIBRARY_PATH has any unusual folder of the driver; \
                 if you trust every task, use `--sandbox off`",
            ),
        }
    }
}

/// Tests whether CUDA starts with `gpus`, which must not be empty, first outside the sandbox and then inside it. The
/// order matters: after a boot, the first use of CUDA creates `/dev/nvidia-uvm`, which a sandboxed task cannot do.
pub fn run(machine: &GpuSources, gpus: &[Gpu], sandbox: Option<&Sandbox>, scratch: &Path) -> Verdict {
    // The system's interpreter is the one most likely to run in the sandbox.
    let Some(python) = on_path("python3", &machine.search_path).min_by_key(|path| !path.starts_with("/usr/bin")) else {
        return Verdict::Skipped("python3 is not on the PATH".into());
    };
    let mut command = tool::command(&python);
    command.args(ARGUMENTS).envs(variables(machine, &Assigned(gpus.to_vec()), Isolation::Host));
    let outside = match tool::run(&mut command, TIME_MAX) {
        Ok(output) | Err(ToolError::Failed { output, .. }) => Verdict::of(&output, Place::Outside),
        Err(ToolError::Timeout(_)) => Verdict::TimedOut,
        Err(error) => Verdict::Skipped(format!("python3 {error}")),
    };
    let (Verdict::Passed(Place::Outside), Some(sandbox)) = (&outside, sandbox) else { return outside };
    // With only the last GPU, the test also shows that CUDA copes with being denied the others.
    let last = Assigned(Vec::from_iter(gpus.last().cloned()));
    run_inside(machine, python, &last, sandbox, scratch).unwrap_or_else(|stop| match stop {
        Stop::Failed { detail, .. } => Verdict::Skipped(detail),
        _ => Verdict::Skipped("the sandbox did not start".into()),
    })
}

fn variables(machine: &GpuSources, gpus: &Assigned, isolation: Isolation) -> Vec<(String, String)> {
    vec![
        ("PATH".into(), machine.search_path.clone()),
        ("LD_LIBRARY_PATH".into(), machine.library_path.clone()),
        (VARIABLE.into(), gpus.names(isolation)),
    ]
}

/// Runs the self-test in the sandbox, with the access that a task with these GPUs would have.
fn run_inside(
    machine: &GpuSources,
    python: PathBuf,
    gpus: &Assigned,
    sandbox: &Sandbox,
    scratch: &Path,
) -> Result<Verdict, Stop> {
    let program = ProcessSpec {
        name: "python3".into(),
        path: python.to_string_lossy().into_owned(),
        arguments: ARGUMENTS.map(String::from).into(),
        environment: variables(machine, gpus, sandbox.isolation()),
        readable: Vec::new(),
        stdout: None,
    };
    let readable =
        [readable::for_commands(sandbox.policy()), readable::for_program(python), READABLE.map(PathBuf::from).into()]
            .concat();
    let access = Access { readable, devices: gpus.devices(), ..Access::default() };
    let limits = Limits::new(Resources::NONE, TIME_MAX);
    let inputs = SharedInputs { files: &[], writable_folders: &BTreeSet::new(), prefix: "", is_workdir: false };
    let mut workspace = Workspace::new(sandbox, scratch, &InputSpace::new(0), limits, access, inputs, &mut Bare)?;
    let mut output = Output(Vec::new());
    Ok(match workspace.run(Action::Exec(program), &mut output)?.end {
        End::TimeExceeded => Verdict::TimedOut,
        _ => Verdict::of(&String::from_utf8_lossy(&output.0), Place::Sandbox),
    })
}

/// The beginning of what the test has printed.
struct Output(Vec<u8>);

impl Observer for Output {
    fn tick(&mut self) -> Result<(), Stop> {
        Ok(())
    }

    fn output(&mut self, _stream: usize, bytes: &[u8]) -> Result<(), Stop> {
        self.0.extend_from_slice(bytes);
        self.0.truncate(OUTPUT_BYTES_MAX);
        Ok(())
    }
}
