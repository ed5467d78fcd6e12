//! Runs shards on the machine's first OpenCL device, which is PoCL if it has no GPU.

use forge_kernels::gpu::{Gpu, Launch, Output};
use forge_kernels::host::{Host, Stop};
use forge_kernels::monte_carlo::ShardRun;
use forge_kernels::monte_carlo::gpu::Setback;
use forge_opencl::Device;
use std::sync::{LazyLock, Mutex};

/// All tests share the device, so that each program is compiled once.
static DEVICE: LazyLock<Option<Mutex<Device>>> = LazyLock::new(|| {
    let devices = forge_opencl::devices().ok()?;
    Some(Mutex::new(Device::open(devices.first()?).expect("the device opens")))
});

/// The device, used in this process.
#[derive(Clone, Copy)]
pub struct OpenCl(&'static Mutex<Device>);

impl OpenCl {
    /// Returns the device, or skips the test.
    pub fn open() -> Option<OpenCl> {
        if DEVICE.is_none() {
            forge_test_support::skip("install an OpenCL driver, such as Debian's pocl-opencl-icd");
        }
        DEVICE.as_ref().map(OpenCl)
    }

    /// Computes a shard on the device from its first sample on. An agent would leave the first ones to its CPU.
    pub fn run(mut self, payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
        let mut run = ShardRun::new(payload, host)?;
        let program = run.program().expect("the model runs on GPUs");
        match run.advance_on(&mut self, &program, u64::MAX, host) {
            Ok(()) => assert_eq!(run.done, run.payload.count),
            Err(Setback::Unsuitable) => _ = run.advance(u64::MAX),
            Err(setback) => panic!("{setback:?} in {:?}", run.payload),
        }
        run.result(host)
    }
}

impl Gpu for OpenCl {
    fn launch_cost_ns(&self) -> u64 {
        u64::MAX
    }

    fn launch(&mut self, launch: &Launch, _: &mut dyn Host) -> Result<Option<Output>, Stop> {
        let output = self.0.lock().expect("no launch has panicked").launch(launch);
        Ok(Some(output.unwrap_or_else(|error| panic!("{}\n{}", error.0, launch.source))))
    }

    fn report_wrong(&mut self) {
        panic!("the device differs from the CPU");
    }
}
