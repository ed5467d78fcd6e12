//! Lends an agent's GPUs to the shards of built-in kinds, while no task needs them.
//!
//! The hub reserves GPUs only for tasks. A built-in shard reserves a CPU, and can always be computed on it, so the agent
//! is free to give it a GPU or to take one away at any time. That makes every problem with a GPU a matter of speed:
//!
//! | What happens | What the shard does |
//! |---|---|
//! | Its program has not been compiled yet | Computes on its CPU, and moves to the GPU when the compiler is done |
//! | Other shards are on the GPU | Waits in line |
//! | A task starts on the GPU | Loses its current launch, and moves to another GPU or to its CPU |
//! | The driver crashes or hangs | The same. After three such failures, the GPU is left alone for ten minutes |
//! | The GPU's results differ from the CPU's | Starts again without that GPU, which is left alone until a restart |
//!
//! # Invariants
//!
//! * The driver runs only in a [worker] process.
//! * While a task has a GPU, that GPU has no worker.
//! * A GPU computes shards only if the agent offers it, and it has passed the [self-test](self_test).

mod device;
mod self_test;
pub(crate) mod worker;

use crate::machine::Finding;
use device::{Accelerator, Verdict};
use forge_event::{GpuSet, GpuUse};
use forge_kernels::gpu;
use forge_kernels::host::{Host, Stop};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A GPU that the agent offers to the hub.
#[derive(Clone, Debug)]
pub(crate) struct Offered {
    /// The GPU's position among the machine's GPUs.
    pub index: usize,
    pub uuid: Option<String>,
    pub device: PathBuf,
    pub model: String,
    /// Whether NVIDIA's driver has reported the GPU. Otherwise the agent knows only what its owner has declared.
    pub is_nvidia: bool,
    /// The executable that runs as a worker, or the reason why there is none.
    pub worker_program: Result<&'static Path, &'static str>,
}

/// How an agent uses OpenCL. Only tests change these settings, to use a simulated GPU.
#[derive(Clone, Debug)]
pub struct OpenClSettings {
    /// Further environment variables of the process that has the driver.
    pub variables: Vec<(String, String)>,
    /// A driver counts as hung if a launch takes longer than this.
    pub launch_time_max: Duration,
    /// Whether a GPU is used even if it is slower than the agent's CPUs.
    pub ignores_speed: bool,
}

impl Default for OpenClSettings {
    fn default() -> OpenClSettings {
        OpenClSettings { variables: Vec::new(), launch_time_max: Duration::from_secs(30), ignores_speed: false }
    }
}

/// The GPUs that an agent offers, in the order of the numbers that the hub uses for them.
#[derive(Debug, Default)]
pub struct Accelerators(Mutex<Vec<Arc<Accelerator>>>);

/// Keeps built-in shards off a task's GPUs until it is dropped.
#[derive(Debug)]
pub struct TaskClaim(Vec<Arc<Accelerator>>);

impl Drop for TaskClaim {
    fn drop(&mut self) {
        self.0.iter().for_each(|device| device.end_task());
    }
}

impl Accelerators {
    fn all(&self) -> Vec<Arc<Accelerator>> {
        lock(&self.0).clone()
    }

    /// Follows a change in the GPUs that the agent offers.
    pub(crate) fn replace(&self, gpus: impl Iterator<Item = Offered>, settings: &OpenClSettings) {
        let known = self.all();
        let device_for = |gpu: Offered| match known.iter().find(|device| device.gpu.device == gpu.device) {
            Some(device) => device.clone(),
            None => Accelerator::new(gpu, settings.clone()).into(),
        };
        *lock(&self.0) = gpus.map(device_for).collect();
    }

    /// Moves any built-in shards off the GPUs that the hub has chosen for a task. Blocks until they are gone.
    pub fn claim(&self, gpus: GpuSet) -> TaskClaim {
        let devices = self.all();
        let claimed = Vec::from_iter(gpus.numbers().filter_map(|number| devices.get(number).cloned()));
        claimed.iter().for_each(|device| device.begin_task());
        TaskClaim(claimed)
    }

    #[cfg(test)]
    pub(crate) fn claimed(&self) -> Vec<bool> {
        self.all().iter().map(|device| device.has_task()).collect()
    }

    /// Returns whether any GPU is used or, if none is, why not. Returns `None` if no GPU has been tested.
    pub fn state(&self) -> Option<GpuUse> {
        // `Used` is the least of the states.
        self.all().iter().filter_map(|device| Some(device.verdict()?.state)).min()
    }

    /// Tests the GPUs that are due for a test, and says for each GPU whether it is used. `cpus` is the number of CPUs
    /// that the agent offers. A test blocks for seconds.
    pub fn examine(&self, cpus: u32) -> Vec<Finding> {
        let devices = self.all();
        // Shards wait for GPUs instead of using their CPUs, so the GPUs together have to be faster than all of those.
        let cpus_per_gpu = f64::from(cpus) / devices.len() as f64;
        std::thread::scope(|scope| {
            for device in devices.iter().filter(|device| device.maintain()) {
                scope.spawn(move || self_test::run(device, cpus_per_gpu).map(|verdict| device.judge(verdict)));
            }
        });
        devices.iter().filter_map(|device| Some(finding(&device.gpu, device.verdict()?))).collect()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn finding(gpu: &Offered, Verdict { state, detail, .. }: Verdict) -> Finding {
    let mut summary = format!("GPU {} ({}) is {}", gpu.index, gpu.model, state.describe());
    if !detail.is_empty() {
        summary += &format!(" ({detail})");
    }
    match state {
        GpuUse::Used | GpuUse::Slower | GpuUse::Unknown => Finding::ok(summary),
        GpuUse::NoOpenCl => Finding::note(
            summary,
            "install an OpenCL loader (`ocl-icd-libopencl1` on Debian) and the OpenCL part of the GPU's driver",
        ),
        GpuUse::Differs => Finding::warning(summary, "check the GPU for overclocking and memory errors; then restart"),
        GpuUse::Failing => Finding::warning(summary, "look for the driver's errors with `sudo dmesg`"),
    }
}

impl gpu::Gpus for Accelerators {
    fn acquire(&self, source: &str, host: &mut dyn Host) -> Result<Option<Box<dyn gpu::Gpu + '_>>, Stop> {
        let ready = self.all().into_iter().filter_map(|device| Some((device.prepare(source)?, device)));
        let Some((_, device)) = ready.min_by_key(|(line_length, _)| *line_length) else { return Ok(None) };
        Ok(device.take_seat(source, host)?.map(|seat| Box::new(seat) as Box<dyn gpu::Gpu>))
    }
}
