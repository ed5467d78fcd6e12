//! Asks NVIDIA's driver which GPUs a machine has.

use crate::machine::Finding;
use crate::machine::tool::{self, ToolError};
use crate::runner::on_path;
use rustix::fs::Access;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

/// The NVIDIA driver's folder, relative to the root directory. It has a subfolder for each GPU, named after the GPU's
/// PCI address.
const DRIVER_FOLDER: &str = "proc/driver/nvidia/gpus";
pub(super) const SMI: &str = "nvidia-smi";
const QUERY: [&str; 2] = ["--query-gpu=name,memory.total,uuid,mig.mode.current", "--format=csv,noheader,nounits"];
/// Timeout for a program that uses the driver. Without persistence mode, each GPU takes seconds to wake up.
pub(super) const TIME_MAX: Duration = Duration::from_secs(60);

/// The paths and environment settings that the agent uses to discover its GPUs. Tests supply their own to simulate a
/// machine.
#[derive(Debug, Default)]
pub struct GpuSources {
    /// The folder that contains `dev` and `proc`.
    pub root: PathBuf,
    /// The agent's `PATH`.
    pub search_path: String,
    /// The agent's `LD_LIBRARY_PATH`.
    pub library_path: String,
    /// The agent's `CUDA_VISIBLE_DEVICES`.
    pub visible: Option<String>,
    /// Whether the agent's enrolment token is on its command line. Under some sandboxes, a task with a GPU could read
    /// it there, so no GPUs are offered.
    pub has_token_argument: bool,
    pub opencl: crate::accelerators::OpenClSettings,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Gpu {
    /// The GPU's position among all that the agent has ever been able to open, by which the agent's
    /// `CUDA_VISIBLE_DEVICES` selects it. It must stay the same when another GPU disappears, or that variable would
    /// select someone else's GPU.
    pub index: usize,
    pub uuid: Option<String>,
    pub device: PathBuf,
    pub model: String,
    /// The GPU's memory, or 0 if that is unknown.
    pub memory_gib: u32,
    /// Whether the GPU is divided into MIG instances.
    pub is_partitioned: bool,
}

impl GpuSources {
    /// Returns the real settings for discovering GPUs, from this process's environment and command line.
    pub fn this() -> GpuSources {
        let is_token = |word: &[u8]| word == b"--token" || word.starts_with(b"--token=");
        let visible = match std::env::var(super::VARIABLE) {
            // Slurm does not set the variable for a job without GPUs. The node's GPUs then belong to other jobs.
            Err(_) if crate::machine::Allocation::this().is_some() => Some(String::new()),
            value => value.ok(),
        };
        GpuSources {
            root: "/".into(),
            search_path: std::env::var("PATH").unwrap_or_default(),
            library_path: std::env::var("LD_LIBRARY_PATH").unwrap_or_default(),
            visible,
            has_token_argument: std::env::args_os().any(|word| is_token(word.as_encoded_bytes())),
            opencl: Default::default(),
        }
    }

    /// Returns a cheap summary of the machine's GPU setup, which shows whether the GPUs must be examined again. It
    /// lists the paths that appear and disappear with GPUs and their driver, each with whether tasks may use it. This
    /// does not wake any GPU.
    pub(super) fn fingerprint(&self) -> Vec<(PathBuf, bool)> {
        let mut paths = self.entries(DRIVER_FOLDER, "");
        paths.extend(self.entries("dev", "nvidia"));
        paths.extend(self.nvidia_smi());
        paths.iter().map(|path| (path.clone(), check_permissions(path).is_ok())).collect()
    }

    /// Returns the sorted paths in `folder` whose names start with `prefix`.
    fn entries(&self, folder: &str, prefix: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.root.join(folder)).into_iter().flatten().flatten();
        let matching = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
        let mut paths = Vec::from_iter(matching.map(|entry| entry.path()));
        paths.sort();
        paths
    }

    fn nvidia_smi(&self) -> Option<PathBuf> {
        on_path(SMI, &self.search_path).next()
    }

    pub(super) fn device(&self, minor: usize) -> PathBuf {
        self.root.join(format!("dev/nvidia{minor}"))
    }

    /// Returns what `nvidia-smi` says about each GPU. After a boot, running it also creates their devices.
    pub(super) fn list(&self) -> Result<Vec<Gpu>, ToolError> {
        let program = self.nvidia_smi().ok_or_else(|| io::Error::other("it is not on the PATH"))?;
        let output = tool::run(tool::command(program).args(QUERY), TIME_MAX)?;
        let listed = output.lines().filter_map(parse_row).enumerate();
        Ok(listed.map(|(index, gpu)| Gpu { index, device: self.device(index), ..gpu }).collect())
    }

    /// Returns the GPUs whose devices the agent can open, completed with the details that `nvidia-smi` has `listed`.
    /// Adds each to `seen`, and adds a warning to `findings` about any that cannot be opened.
    ///
    /// Returns `None` if the driver has no GPUs in `/proc`, as is the case under WSL and gVisor.
    pub(super) fn accessible(
        &self,
        listed: &[Gpu],
        seen: &mut BTreeSet<PathBuf>,
        findings: &mut Vec<Finding>,
    ) -> Option<Vec<Gpu>> {
        let folders = self.entries(DRIVER_FOLDER, "");
        if folders.is_empty() {
            return None;
        }
        let mut unmatched_rows = listed.to_vec();
        let mut gpus = Vec::new();
        let mut failures = Vec::new();
        for folder in folders {
            let information = fs::read_to_string(folder.join("information")).unwrap_or_default();
            let Some(gpu) = self.parse_information(&information) else {
                failures.push(format!("{}: no device number", folder.display()));
                continue;
            };
            if let Err(error) = check_permissions(&gpu.device).and_then(|()| fs::File::open(&gpu.device)) {
                failures.push(format!("{}: {error}", gpu.device.display()));
                continue;
            }
            let is_same = |row: &Gpu| match (&row.uuid, &gpu.uuid) {
                (Some(listed), Some(own)) => listed == own,
                _ => row.model == gpu.model,
            };
            let row = match unmatched_rows.iter().position(is_same) {
                Some(position) => unmatched_rows.remove(position),
                None => gpu.clone(),
            };

            // Number the GPU among all that were ever `seen`, so that losing one does not renumber the others.
            let index = seen.iter().filter(|seen_folder| **seen_folder < folder).count();
            seen.insert(folder);
            gpus.push(Gpu { index, device: gpu.device, uuid: gpu.uuid.or(row.uuid), ..row });
        }
        if !failures.is_empty() {
            findings.push(Finding::warning(
                format!("GPUs that cannot be opened are not offered ({})", failures.join("; ")),
                "unless they belong to other jobs or containers, run `sudo nvidia-smi` and check the devices' permissions",
            ));
        }
        Some(gpus)
    }

    /// Parses a GPU's `information` file in the driver's folder.
    fn parse_information(&self, text: &str) -> Option<Gpu> {
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        // The driver prints question marks until the GPU has been initialized.
        let uuid = field("GPU UUID:").filter(|uuid| !uuid.contains('?')).map(String::from);
        let device = self.device(field("Device Minor:")?.parse().ok()?);
        Some(Gpu { uuid, device, model: model(field("Model:")?), ..Gpu::default() })
    }
}

/// Checks that tasks may read and write a device. If the agent runs as root, its tasks run as `nobody`, so the device
/// must be accessible to all users.
fn check_permissions(device: &Path) -> io::Result<()> {
    if rustix::process::geteuid().is_root() && device.metadata()?.mode() & 0o006 != 0o006 {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(rustix::fs::access(device, Access::READ_OK | Access::WRITE_OK)?)
}

/// Turns `NVIDIA A100-SXM4-80GB` into `a100-sxm4-80gb`.
fn model(name: &str) -> String {
    let name = name.to_lowercase().replace([' ', ':'], "-");
    name.strip_prefix("nvidia-").unwrap_or(&name).into()
}

/// Parses a line of the answer to [`QUERY`]. A value that the GPU does not report is in brackets, such as `[N/A]`.
fn parse_row(line: &str) -> Option<Gpu> {
    let mut fields = line.split(',').map(str::trim);
    let model = model(fields.next()?);
    let memory = fields.next()?;
    let memory_mib: u32 = if memory.starts_with('[') { 0 } else { memory.parse().ok()? };
    let uuid = fields.next().filter(|uuid| uuid.starts_with("GPU-")).map(String::from);
    let is_partitioned = fields.next() == Some("Enabled");
    Some(Gpu { model, memory_gib: nominal_gib(memory_mib), uuid, is_partitioned, ..Gpu::default() })
}

/// Returns the memory on a GPU's data sheet, which is what jobs ask for, given the memory that its driver reports.
///
/// The driver leaves out what it keeps for itself, which is less than 1 GiB. Cards with GDDR memory, which have at most
/// 48 GiB in multiples of 8, also lose a sixteenth to error correction.
fn nominal_gib(reported_mib: u32) -> u32 {
    let gib = reported_mib.div_ceil(1024);
    let with_correction = gib.next_multiple_of(8);
    if with_correction <= 48 && reported_mib * 109 >= with_correction * 1024 * 100 { with_correction } else { gib }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_that_of_the_data_sheet() {
        let cards = [
            ("T400", 2048, 2),
            ("RTX 2080 Ti", 11_264, 11),
            ("T4", 15_360, 16),
            ("RTX 4000 Ada", 20_475, 20),
            ("A10G", 22_731, 24),
            ("L4", 23_034, 24),
            ("RTX 4090", 24_564, 24),
            ("L40S", 46_068, 48),
            ("H100", 81_559, 80),
            ("H200", 143_771, 141),
            ("unknown", 0, 0),
        ];
        for (name, reported_mib, gib) in cards {
            assert_eq!(nominal_gib(reported_mib), gib, "{name}");
        }
    }
}
