//! Gives each running task GPUs of its own.

use crate::machine::gpu_model;
use crate::runner::{Mount, on_path};
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use std::fs;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Where CUDA looks up the hardware.
pub const READABLE: [&str; 4] = ["/sys/bus", "/sys/class", "/sys/devices", "/sys/module"];
/// The devices that every CUDA program needs besides its GPUs.
const CONTROL_DEVICES: [&str; 3] = ["/dev/nvidiactl", "/dev/nvidia-uvm", "/dev/nvidia-uvm-tools"];
/// Has a directory for each GPU, named after its PCI address.
const DRIVER_FOLDER: &str = "/proc/driver/nvidia/gpus";
pub const VARIABLE: &str = "CUDA_VISIBLE_DEVICES";
/// Where a task in an image finds the [`driver_files`].
pub const DRIVER_MOUNT: &str = "/task/nvidia";

/// Returns the libraries and tools that have to match the kernel's driver, and so cannot be part of an image.
pub fn driver_files() -> Vec<Mount> {
    let folders = [format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH), "/usr/lib64".into(), "/usr/lib".into()];
    let is_driver = |name: &str| {
        ["libcuda.so", "libnvidia-", "libnvcuvid.so", "libnvoptix.so"].iter().any(|start| name.starts_with(start))
    };
    let libraries = folders
        .into_iter()
        .flat_map(fs::read_dir)
        .flatten()
        .flatten()
        .filter(|entry| entry.file_name().to_str().is_some_and(is_driver));
    let files =
        libraries.map(|entry| entry.path()).filter(|path| path.is_file()).chain(on_path("nvidia-smi", "/usr/bin"));
    let mount = |path: std::path::PathBuf| {
        Some(Mount {
            target: format!("{DRIVER_MOUNT}/{}", path.file_name()?.to_str()?),
            source: path.to_str()?.into(),
            is_writable: false,
        })
    };
    files.filter_map(mount).collect()
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Gpu {
    /// The UUID if it is known, and otherwise the index.
    name: String,
    device: String,
    model: String,
}

/// The GPUs of an agent that are not in use, sorted. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Gpus(Arc<Mutex<Vec<Gpu>>>);

/// The GPUs of one task. Dropping it frees them.
#[derive(Debug)]
pub struct Assigned {
    gpus: Vec<Gpu>,
    owner: Gpus,
}

impl Gpus {
    /// Finds the GPUs that an agent has `offered`, as in `a100:4:80GiB`.
    pub fn detect(offered: Option<&str>) -> Gpus {
        let Some(offered) = offered.map(forge_event::Gpus::of) else { return Gpus::default() };
        let mut folders = Vec::from_iter(fs::read_dir(DRIVER_FOLDER).into_iter().flatten().flatten().map(|e| e.path()));
        folders.sort();
        let installed = folders.iter().filter_map(|gpu| parse(&fs::read_to_string(gpu.join("information")).ok()?));
        // A batch system denies access to the GPUs of other jobs.
        let accessible = installed.filter(|gpu| fs::File::open(&gpu.device).is_ok()).collect();
        Gpus(Arc::new(select(accessible, offered, std::env::var(VARIABLE).ok().as_deref()).into()))
    }

    fn free(&self) -> MutexGuard<'_, Vec<Gpu>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// # Errors
    /// `gpu-unavailable` if the agent offers more GPUs than it has.
    pub fn assign(&self, count: u32) -> Result<Assigned, Stop> {
        let mut free = self.free();
        if free.len() < count as usize {
            let detail = format!("the task needs {count} GPUs, but only {} are free", free.len());
            return Err(Stop::failed(FailureCode::GpuUnavailable, detail));
        }
        Ok(Assigned { gpus: free.drain(..count as usize).collect(), owner: self.clone() })
    }
}

impl Assigned {
    /// Returns the value of [`VARIABLE`].
    ///
    /// CUDA numbers only the GPUs that it can open. In a sandbox those are just the task's, so they count from 0.
    pub fn names(&self, is_confined: bool) -> String {
        let name = |(index, gpu): (usize, &Gpu)| match gpu.name.parse::<u32>() {
            Ok(_) if is_confined && !gpu.model.is_empty() => index.to_string(),
            _ => gpu.name.clone(),
        };
        Vec::from_iter(self.gpus.iter().enumerate().map(name)).join(",")
    }

    pub fn devices(&self) -> Vec<String> {
        let control = CONTROL_DEVICES.into_iter().filter(|_| !self.gpus.is_empty()).map(String::from);
        self.gpus.iter().map(|gpu| gpu.device.clone()).chain(control).collect()
    }
}

impl Drop for Assigned {
    fn drop(&mut self) {
        let mut free = self.owner.free();
        free.append(&mut self.gpus);
        free.sort();
    }
}

/// Parses the driver's `information` file.
fn parse(text: &str) -> Option<Gpu> {
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    // The driver prints question marks until the GPU has been initialized.
    let name = field("GPU UUID:").filter(|uuid| !uuid.contains('?')).unwrap_or_default().into();
    Some(Gpu { name, device: format!("/dev/nvidia{}", field("Device Minor:")?), model: gpu_model(field("Model:")?) })
}

/// Returns the GPUs to hand out. `visible` is the agent's own [`VARIABLE`], which lists indexes or starts of UUIDs.
fn select(mut installed: Vec<Gpu>, offered: forge_event::Gpus<'_>, visible: Option<&str>) -> Vec<Gpu> {
    let numbered = |name: String| Gpu { device: format!("/dev/nvidia{name}"), name, model: String::new() };
    for (index, gpu) in installed.iter_mut().enumerate().filter(|(_, gpu)| gpu.name.is_empty()) {
        gpu.name = index.to_string();
    }
    if let Some(visible) = visible {
        let find = |name: &str| match name.parse::<usize>() {
            _ if installed.is_empty() => Some(numbered(name.into())),
            Ok(index) => installed.get(index).cloned(),
            Err(_) => installed.iter().find(|gpu| gpu.name.starts_with(name)).cloned(),
        };
        installed = visible.split(',').map(str::trim).filter(|name| !name.is_empty()).filter_map(find).collect();
    } else if installed.is_empty() {
        installed = (0..offered.count).map(|index| numbered(index.to_string())).collect();
    }
    if installed.iter().any(|gpu| gpu.model == offered.model) {
        installed.retain(|gpu| gpu.model == offered.model);
    }
    installed.truncate(offered.count as usize);
    installed.sort();
    installed.dedup();
    installed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gpus(models: &[&str], offered: &str, visible: Option<&str>) -> Gpus {
        let information = |(at, model)| {
            format!("Model: \t\t NVIDIA {model}\nIRQ: 9\nGPU UUID: \t GPU-{at}f\nDevice Minor: \t {}\n", 7 - at)
        };
        let installed = models.iter().enumerate().map(information).filter_map(|text| parse(&text)).collect();
        Gpus(Arc::new(select(installed, forge_event::Gpus::of(offered), visible).into()))
    }

    #[test]
    fn running_tasks_have_distinct_gpus_of_the_offered_model() {
        let gpus = gpus(&["T400", "A100", "A100", "A100"], "a100:3", None);
        let [first, second, none] = [1, 2, 0].map(|count| gpus.assign(count).expect("enough are free"));
        assert_eq!([first.names(true), second.names(true), none.names(true)], ["GPU-1f", "GPU-2f,GPU-3f", ""]);
        assert_eq!(first.devices()[..2], ["/dev/nvidia6", "/dev/nvidiactl"]);
        assert!(none.devices().is_empty() && gpus.assign(1).is_err());
        drop(first);
        assert_eq!(gpus.assign(1).expect("one is free again").names(true), "GPU-1f");
    }

    #[test]
    fn only_the_gpus_of_the_agents_allocation_are_used() {
        let all = |gpus: Gpus| gpus.assign(2).map(|assigned| assigned.names(true)).ok();
        assert_eq!(all(gpus(&["A100"; 4], "a100:4", Some("3,GPU-1"))).as_deref(), Some("GPU-1f,GPU-3f"));
        assert_eq!(all(gpus(&["A100"; 4], "a100:4", Some("2"))), None);
        assert_eq!(all(gpus(&[], "a100:2", None)).as_deref(), Some("0,1"));
    }
}
