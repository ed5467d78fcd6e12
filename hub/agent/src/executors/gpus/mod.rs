//! An agent's GPUs. A single inventory determines both which GPUs the agent offers to the hub and which devices its
//! tasks get, so the two always agree.
//!
//! The hub chooses a task's GPUs by number, and the run queue holds the task back until they have room. The inventory only
//! says which device each number stands for.

mod access;
mod driver;
mod selection;
mod self_test;

pub(crate) use access::{Assigned, DRIVER_MOUNT, READABLE, VARIABLE, share_variables};
pub use driver::GpuSources;

use crate::accelerators::{Accelerators, Offered};
use crate::machine::Finding;
use crate::runner::{Isolation, Mount, Sandbox};
use driver::Gpu;
use forge_event::gpu::{COUNT_MAX, WHOLE_PERMILLE};
use forge_event::{FailureCode, GpuSet, Gpus, Resources};
use forge_kernels::host::Stop;
use self_test::Verdict;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long the agent waits before it examines its GPUs again, unless devices appear or disappear. The check has to be
/// repeated, because a driver can break or be repaired without any device changing.
const PROBE_INTERVAL: Duration = Duration::from_secs(600);
/// How long the agent waits before it examines its GPUs again if it found no usable GPU.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The GPUs that one agent offers. The list is empty until the first [refresh](Inventory::refresh). An inventory that
/// was created with `default` never has any GPUs.
#[derive(Debug, Default)]
pub struct Inventory {
    machine: Option<GpuSources>,
    declared: Option<String>,
    /// The GPUs that the agent offers, indexed by the numbers that the hub uses for them. Starting tasks read this
    /// list, so it is not kept locked during the slow examination of the GPUs.
    offered: Mutex<Vec<Gpu>>,
    last_probe: Mutex<Probe>,
    /// The same GPUs as in `offered`, for the shards of built-in kinds.
    pub accelerators: Arc<Accelerators>,
}

/// What the agent found when it last examined its GPUs. It is kept from one refresh to the next.
#[derive(Debug, Default)]
struct Probe {
    fingerprint: Vec<(PathBuf, bool)>,
    isolation: Option<Isolation>,
    valid_until: Option<Instant>,
    findings: Vec<Finding>,
    /// The GPUs that `nvidia-smi` listed when it last succeeded. They are reused if it fails, so that a single failure
    /// does not change which GPUs the agent offers.
    listed: Vec<Gpu>,
    /// The driver's folders of all GPUs that the agent has ever been able to open.
    seen: BTreeSet<PathBuf>,
    /// Whether the machine has ever shown a sign of NVIDIA's driver.
    has_had_driver: bool,
}

impl Inventory {
    /// Returns the inventory of all GPUs that this process can use.
    pub fn detected() -> Inventory {
        Inventory::new(GpuSources::this(), None)
    }

    /// Creates the GPU inventory of a machine. `declared` is the owner's description of the GPUs to offer, if any, such
    /// as `a100:4:80GiB`.
    ///
    /// A declaration selects among the GPUs that NVIDIA's driver reports. If the machine has no such driver, the
    /// declared GPUs are offered without a check.
    pub fn new(machine: GpuSources, declared: Option<String>) -> Inventory {
        Inventory { machine: Some(machine), declared, ..Inventory::default() }
    }

    /// Describes the GPUs that the agent offers, as model, count and memory (`a100-sxm4-80gb:4:80GiB`). Returns `None`
    /// if it offers none.
    pub fn offer(&self) -> Option<String> {
        let gpus = lock(&self.offered);
        let model = &gpus.first()?.model;
        let declared_gib = self.declared().map_or(0, |declared| declared.memory_gib);
        let smallest_gib = gpus.iter().map(|gpu| gpu.memory_gib).min()?;
        let memory_gib = if smallest_gib > 0 { smallest_gib } else { declared_gib };
        Some(Gpus { model, permille: gpus.len() as u32 * WHOLE_PERMILLE, memory_gib }.to_string())
    }

    /// Returns the mounts that give a container image this machine's driver.
    pub(crate) fn driver_files(&self) -> Vec<Mount> {
        self.machine.as_ref().map(access::driver_files).unwrap_or_default()
    }

    fn declared(&self) -> Option<Gpus<'_>> {
        self.declared.as_deref().map(Gpus::of)
    }

    /// Returns the devices that the hub has chosen for a task.
    ///
    /// # Errors
    /// `gpu_unavailable` if the agent has lost one of them since.
    pub(crate) fn assigned(&self, chosen: GpuSet, reserved: Resources) -> Result<Assigned, Stop> {
        let offered = lock(&self.offered);
        let gpus = Vec::from_iter(chosen.numbers().filter_map(|number| offered.get(number).cloned()));
        if gpus.len() < reserved.gpu_permille.div_ceil(WHOLE_PERMILLE) as usize {
            return Err(Stop::failed(FailureCode::GpuUnavailable, "the agent no longer has the task's GPUs"));
        }
        Ok(Assigned(gpus))
    }

    /// Examines the machine's GPUs again if necessary, updates the list of those on offer, and returns the findings.
    /// This includes a test that CUDA starts in the tasks' `sandbox`, with a working directory in `scratch`.
    ///
    /// Most calls only list two directories. If the devices have changed or the last examination is old, the call
    /// blocks for seconds, or for minutes if the driver hangs.
    pub fn refresh(&self, sandbox: Option<&Sandbox>, scratch: &Path) -> Vec<Finding> {
        let Some(machine) = &self.machine else { return Vec::new() };
        let mut probe = lock(&self.last_probe);
        let fingerprint = machine.fingerprint();
        let isolation = sandbox.map(Sandbox::isolation);
        let is_recent = probe.valid_until.is_some_and(|until| Instant::now() < until);
        if is_recent && probe.fingerprint == fingerprint && probe.isolation == isolation {
            return probe.findings.clone();
        }
        probe.has_had_driver |= !fingerprint.is_empty();
        probe.fingerprint = fingerprint;
        probe.isolation = isolation;

        let mut findings = Vec::new();
        let mut gpus = self.installed(machine, &mut probe, &mut findings);
        if let Some(variable) = &machine.visible
            && !gpus.is_empty()
        {
            gpus = selection::visible(&gpus, variable, &mut findings);
        }
        let mut gpus = selection::alike(gpus, self.declared(), &mut findings);
        let offered_before = lock(&self.offered).clone();
        selection::keep_numbers(&mut gpus, &offered_before);
        if !gpus.is_empty() && isolation == Some(Isolation::Landlock) && machine.has_token_argument {
            gpus.clear();
            findings.push(Finding::error(
                "without user namespaces, a task with a GPU could read the token on the agent's command line",
                "pass the token with --token-file or FORGE_AGENT_TOKEN instead of --token",
            ));
        }
        if !gpus.is_empty() && probe.has_had_driver {
            let verdict = self_test::run(machine, &gpus, sandbox, scratch);
            match verdict {
                Verdict::Passed(_) | Verdict::Skipped(_) => {}
                // Keep offering the same GPUs as before if the self-test has only timed out. The machine may just be
                // busy, and withdrawing the GPUs would stop their tasks.
                Verdict::TimedOut if gpus == offered_before => {}
                Verdict::TimedOut | Verdict::Failed(..) => gpus.clear(),
            }
            findings.push(verdict.into());
        }

        probe.valid_until = Some(Instant::now() + if gpus.is_empty() { RETRY_INTERVAL } else { PROBE_INTERVAL });
        let for_shards = |Gpu { index, uuid, device, model, .. }| Offered {
            index,
            uuid,
            device,
            model,
            is_nvidia: probe.has_had_driver,
            worker_program: crate::runner::program(),
        };
        self.accelerators.replace(gpus.iter().cloned().map(for_shards), &machine.opencl);
        *lock(&self.offered) = gpus;
        findings.push(Finding::ok(
            self.offer().map_or("this agent has no GPUs to offer".into(), |offer| format!("GPUs to offer: {offer}")),
        ));
        probe.findings.clone_from(&findings);
        findings
    }

    /// Returns the machine's GPUs, from which the offered ones are selected.
    fn installed(&self, machine: &GpuSources, probe: &mut Probe, findings: &mut Vec<Finding>) -> Vec<Gpu> {
        if !probe.has_had_driver {
            let Some(declared) = self.declared() else { return Vec::new() };
            findings.push(Finding::warning(
                format!("--gpu {declared} cannot be checked, because this machine has no NVIDIA driver"),
                "omit --gpu to offer GPUs only once they work",
            ));
            let assumed =
                |index| Gpu { index, device: machine.device(index), model: declared.model.into(), ..Gpu::default() };
            return (0..COUNT_MAX as usize).map(assumed).collect();
        }
        let listed = machine.list();
        match &listed {
            Ok(listed) => probe.listed.clone_from(listed),
            Err(error) => findings.push(Finding::warning(
                format!("`nvidia-smi` {error}"),
                "check that `nvidia-smi` works for the agent's user; after a driver upgrade, reboot",
            )),
        }

        // Where the driver lists no GPUs in `/proc`, rely on `nvidia-smi` alone.
        machine.accessible(&probe.listed, &mut probe.seen, findings).or(listed.ok()).unwrap_or_default()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
