//! What a task needs in order to use its GPUs: devices, files and variables.

use super::driver::{Gpu, GpuSources, SMI};
use crate::runner::{Isolation, Mount, on_path};
use forge_event::Resources;
use forge_event::gpu::{Amount, WHOLE_PERMILLE};
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

/// Where Google Kubernetes Engine, among others, mounts the driver into a container.
const MOUNTED_DRIVER: &str = "/usr/local/nvidia";
/// The folders that a task with a GPU must be able to read: those in which CUDA looks up the hardware, and the driver.
pub const READABLE: [&str; 5] = ["/sys/bus", "/sys/class", "/sys/devices", "/sys/module", MOUNTED_DRIVER];
/// The devices that every CUDA program needs besides its GPUs.
const CONTROL_DEVICES: [&str; 3] = ["nvidiactl", "nvidia-uvm", "nvidia-uvm-tools"];
pub const VARIABLE: &str = "CUDA_VISIBLE_DEVICES";
/// The folder at which a task that runs in a container image finds the NVIDIA driver's libraries and tools. See
/// [`driver_files`].
pub const DRIVER_MOUNT: &str = "/task/nvidia";

/// Returns read-only mounts for this machine's NVIDIA libraries and tools, for a task that runs in a container image.
/// They must match the kernel's driver, so the image cannot bring its own.
pub(super) fn driver_files(machine: &GpuSources) -> Vec<Mount> {
    let is_driver = |name: &str| {
        ["libcuda.so", "libnvidia-", "libnvcuvid.so", "libnvoptix.so"].iter().any(|start| name.starts_with(start))
    };
    let mounted = machine.root.join(MOUNTED_DRIVER.trim_start_matches('/'));
    let system = [&format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH), "usr/lib64", "usr/lib"];
    let system = system.map(|folder| machine.root.join(folder));
    // Only a folder with the driver's main library counts, because the toolkit has stubs with the same names.
    let own = std::env::split_paths(&machine.library_path).filter(|folder| folder.join("libcuda.so.1").is_file());

    // As for the dynamic linker, the first file with a name wins.
    let mut files = BTreeMap::new();
    for folder in own.chain([mounted.join("lib64")]).chain(system) {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            if let Ok(name) = entry.file_name().into_string()
                && is_driver(&name)
                && entry.path().is_file()
            {
                files.entry(name).or_insert(entry.path());
            }
        }
    }
    let search_path = format!("{}:{}/bin:/usr/bin", machine.search_path, mounted.display());
    files.extend(on_path(SMI, &search_path).next().map(|path| (SMI.into(), path)));

    let mount = |(name, path): (String, PathBuf)| {
        Some(Mount { target: format!("{DRIVER_MOUNT}/{name}"), source: path.to_str()?.into(), is_writable: false })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_get_the_driver_wherever_it_is_but_no_stubs() {
        let root = tempfile::tempdir().expect("create a directory");
        let files = "stubs/libnvidia-ml.so own/libcuda.so.1 usr/lib/libcuda.so.1 usr/local/nvidia/lib64/libnvidia-ml.so.1 \
            usr/local/nvidia/lib64/libother.so";
        for path in files.split(' ').map(|file| root.path().join(file)) {
            fs::create_dir_all(path.parent().expect("it is in a folder")).expect("create a directory");
            fs::write(path, "").expect("write a file");
        }
        let prefix = format!("{}/", root.path().display());
        let library_path = format!("{prefix}stubs:{prefix}own");
        let mounts = driver_files(&GpuSources { root: root.path().into(), library_path, ..GpuSources::default() });
        let sources = Vec::from_iter(mounts.iter().filter_map(|mount| mount.source.strip_prefix(&prefix)));
        assert_eq!(sources, ["own/libcuda.so.1", "usr/local/nvidia/lib64/libnvidia-ml.so.1"]);
    }
}
