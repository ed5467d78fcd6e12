//! What a task needs in order to use its GPUs: devices, files and variables.

use super::driver::Gpu;
use crate::runner::{Isolation, Mount, on_path};
use forge_event::Resources;
use forge_event::gpu::{Amount, WHOLE_PERMILLE};
use std::fs;

/// The folders in which CUDA looks up the hardware, and which a task with a GPU must therefore be able to read.
pub const READABLE: [&str; 4] = ["/sys/bus", "/sys/class", "/sys/devices", "/sys/module"];
/// The devices that every CUDA program needs besides its GPUs.
const CONTROL_DEVICES: [&str; 3] = ["nvidiactl", "nvidia-uvm", "nvidia-uvm-tools"];
pub const VARIABLE: &str = "CUDA_VISIBLE_DEVICES";
/// The folder at which a task that runs in a container image finds the NVIDIA driver's libraries and tools. See
/// [`driver_files`].
pub const DRIVER_MOUNT: &str = "/task/nvidia";

/// Returns read-only mounts for this machine's NVIDIA libraries and tools, for a task that runs in a container image.
/// They must match the kernel's driver, so the image cannot bring its own.
pub fn driver_files() -> Vec<Mount> {
    let folders = [format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH), "/usr/lib64".into(), "/usr/lib".into()];
    let is_driver = |name: &str| {
        ["libcuda.so", "libnvidia-", "libnvcuvid.so", "libnvoptix.so"].iter().any(|start| name.starts_with(start))
    };
    let mut files = Vec::new();
    for folder in folders {
        let Ok(entries) = fs::read_dir(folder) else { continue };
        for entry in entries.flatten() {
            if entry.file_name().to_str().is_some_and(is_driver) && entry.path().is_file() {
                files.push(entry.path());
            }
        }
    }
    files.extend(on_path("nvidia-smi", "/usr/bin"));

    let mount = |path: std::path::PathBuf| {
        Some(Mount {
            target: format!("{DRIVER_MOUNT}/{}", path.file_name()?.to_str()?),
            source: path.to_str()?.into(),
            is_writable: false,
        })
    };
    files.into_iter().filter_map(mount).collect()
}

/// Returns the variables that tell a task how much it has reserved of the GPUs.
pub fn share_variables(Resources { gpu_permille, .. }: Resources) -> Vec<(String, String)> {
    let mut variables = Vec::new();
    if gpu_permille > 0 {
        variables.push(("FORGE_GPUS".into(), Amount(gpu_permille).to_string()));
    }
    if (1..WHOLE_PERMILLE).contains(&gpu_permille) {
        // TensorFlow and JAX would otherwise take most of the GPU's memory when they start.
        variables.push(("TF_FORCE_GPU_ALLOW_GROWTH".into(), "true".into()));
        variables.push(("XLA_PYTHON_CLIENT_PREALLOCATE".into(), "false".into()));
    }
    variables
}

/// The GPUs of one task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Assigned(pub(super) Vec<Gpu>);

impl Assigned {
    /// Returns the value of `CUDA_VISIBLE_DEVICES` ([`VARIABLE`]) that selects this task's GPUs.
    ///
    /// CUDA numbers only the GPUs that it can open, and in a sandbox those are just the task's. Some versions of vLLM
    /// and DeepSpeed can parse only numbers, so UUIDs are used only if the sandbox has no namespaces to hide the other
    /// GPUs' devices.
    pub fn names(&self, isolation: Isolation) -> String {
        let name = |(position, gpu): (usize, &Gpu)| match &gpu.uuid {
            Some(uuid) if !isolation.has_namespaces() => uuid.clone(),
            _ if isolation.confines_files() => position.to_string(),
            _ => gpu.index.to_string(),
        };
        Vec::from_iter(self.0.iter().enumerate().map(name)).join(",")
    }

    /// Returns the device files that the task needs: those of its GPUs, and NVIDIA's control devices.
    pub fn devices(&self) -> Vec<String> {
        let Some(first) = self.0.first() else { return Vec::new() };
        let control = CONTROL_DEVICES.map(|name| first.device.with_file_name(name));
        let paths = self.0.iter().map(|gpu| gpu.device.clone()).chain(control);
        paths.map(|path| path.to_string_lossy().into_owned()).collect()
    }
}
