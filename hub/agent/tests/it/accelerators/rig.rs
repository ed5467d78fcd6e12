//! A machine whose GPU is PoCL, behind a library that injects faults.

use forge_agent::accelerators::{Accelerators, OpenClSettings};
use forge_agent::executors::gpus::{GpuSources, Inventory};
use forge_kernels::gpu::Gpus;
use forge_kernels::host::Bare;
use forge_kernels::monte_carlo::ShardRun;
use std::process::Command;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// It is looked up once, because PoCL lists no device to a thread while another is initialising it.
static DEVICE_NAME: LazyLock<Option<String>> =
    LazyLock::new(|| Some(forge_opencl::devices().ok()?.first()?.name.clone()));

pub struct Rig {
    folder: TempDir,
    pub inventory: Arc<Inventory>,
}

impl Rig {
    /// Returns a machine that offers its OpenCL device and has yet to test it, or skips the test.
    pub fn new() -> Option<Rig> {
        Rig::configured(|_| {})
    }

    pub fn configured(configure: impl FnOnce(&mut OpenClSettings)) -> Option<Rig> {
        forge_agent::runner::use_program(env!("CARGO_BIN_EXE_forge-runner"));
        let Some(name) = &*DEVICE_NAME else {
            forge_test_support::skip("install an OpenCL driver, such as Debian's pocl-opencl-icd");
            return None;
        };
        let folder = tempfile::tempdir().expect("create a directory");
        std::fs::write(folder.path().join("faults.c"), include_str!("faults.c")).expect("write the source");
        let compile =
            r#"cc -shared -fPIC -DFOLDER="\"$PWD\"" -o faults.so faults.c -Wl,--no-as-needed -l:libOpenCL.so.1 -ldl"#;
        let status = Command::new("sh").args(["-c", compile]).current_dir(&folder).status();
        assert!(status.is_ok_and(|status| status.success()), "{compile}");

        let library = ("OPENCL_DYLIB_PATH".into(), format!("{}/faults.so", folder.path().display()));
        let mut opencl = OpenClSettings { variables: vec![library], ignores_speed: true, ..OpenClSettings::default() };
        configure(&mut opencl);
        let machine = GpuSources { root: folder.path().into(), opencl, ..GpuSources::default() };
        let model = name.split(|letter: char| !letter.is_alphanumeric()).next().map(String::from);
        let inventory = Arc::new(Inventory::new(machine, model));
        inventory.refresh(None, folder.path());
        Some(Rig { folder, inventory })
    }

    pub fn gpus(&self) -> &Accelerators {
        &self.inventory.accelerators
    }

    /// Makes the device misbehave in one of the ways of `faults.c`.
    pub fn inject(&self, fault: &str) {
        std::fs::write(self.folder.path().join(fault), "").expect("write a file");
    }

    pub fn launch_count(&self) -> u64 {
        std::fs::metadata(self.folder.path().join("launches")).map_or(0, |file| file.len())
    }

    /// Runs the self-test if it is due, and returns what the agent would log.
    pub fn examine(&self, cpus: u32) -> String {
        format!("{:?}", self.gpus().examine(cpus))
    }

    /// Waits until the device has compiled a shard's program. A shard would be computed on the CPU meanwhile.
    pub fn compile(&self, payload: &[u8]) {
        let program = ShardRun::new(payload, &mut Bare).expect("a valid payload").program().expect("a program");
        let deadline = Instant::now() + Duration::from_secs(120);
        while self.gpus().acquire(&program.source, &mut Bare).expect("nothing is cancelled").is_none() {
            assert!(Instant::now() < deadline, "the program was not compiled: {}", self.examine(1));
            std::thread::park_timeout(Duration::from_millis(10));
        }
    }
}
