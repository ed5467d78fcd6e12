//! Tests that a shard has the right result whatever happens to its GPU.

use super::run;
use crate::opencl::OpenCl;
use forge_adapters::monte_carlo::payload::Payload;
use forge_conformance::{MemoryBlobs, MemoryHost};
use forge_contract::adapter::Blobs;
use forge_kernels::gpu::{Gpu, Gpus, Launch, Output};
use forge_kernels::host::{Host, Stop};
use forge_kernels::monte_carlo::{self as kernel, gpu};
use serde_json::json;
use std::cell::Cell;

/// A device whose outputs `tamper` changes or withholds, given the number of the launch.
struct Faulty<'a> {
    device: OpenCl,
    tamper: &'a dyn Fn(u32, Output) -> Option<Output>,
    launch_count: Cell<u32>,
    is_condemned: Cell<bool>,
}

impl<'a> Faulty<'a> {
    fn new(device: OpenCl, tamper: &'a dyn Fn(u32, Output) -> Option<Output>) -> Faulty<'a> {
        Faulty { device, tamper, launch_count: Cell::new(0), is_condemned: Cell::new(false) }
    }

    /// Asserts that a shard has the CPU's result, and returns whether the device was found to be wrong.
    #[track_caller]
    fn is_caught(&self) -> bool {
        let blobs = MemoryBlobs::default();
        let payload = payload().encode();
        let result = gpu::run(&payload, &mut MemoryHost::new(&blobs), self);
        assert_eq!(result, kernel::run(&payload, &mut MemoryHost::new(&blobs)));
        self.is_condemned.get()
    }
}

impl Gpus for Faulty<'_> {
    fn acquire(&self, _: &str, _: &mut dyn Host) -> Result<Option<Box<dyn Gpu + '_>>, Stop> {
        Ok(if self.is_condemned.get() { None } else { Some(Box::new(self)) })
    }
}

impl Gpu for &Faulty<'_> {
    fn launch_cost_ns(&self) -> u64 {
        0
    }

    fn launch(&mut self, launch: &Launch, host: &mut dyn Host) -> Result<Option<Output>, Stop> {
        let number = self.launch_count.replace(self.launch_count.get() + 1);
        Ok({ self.device }.launch(launch, host)?.and_then(|output| (self.tamper)(number, output)))
    }

    fn report_wrong(&mut self) {
        self.is_condemned.set(true);
    }
}

/// Returns a shard that starts at an odd sample, and takes several launches.
fn payload() -> Payload {
    let spec = json!({"model": "expr", "params": {"expression": "z0"}, "samples": 9, "quantiles": [0.3]});
    Payload { first: 1, count: 400_000, samples: 400_001, ..run(&spec, None, &MemoryBlobs::default()).1 }
}

#[test]
fn lost_launches_are_computed_again() {
    let Some(device) = OpenCl::open() else { return };
    for period in 1..=4 {
        let lose = |number, output| if number % period == period - 1 { None } else { Some(output) };
        let faulty = Faulty::new(device, &lose);
        assert!(!faulty.is_caught() && faulty.launch_count.get() > period, "{period}");
    }
}

#[test]
fn any_wrong_word_in_the_check_is_caught() {
    let Some(device) = OpenCl::open() else { return };
    // In the sorted output, these are a count of samples, several sums of limbs, and counters of the sketch.
    for position in [0, 100, 300, 500, 900, 1500] {
        let corrupt = |_, mut output: Output| {
            output.sort_unstable();
            output[position][1] += 1;
            Some(output)
        };
        assert!(Faulty::new(device, &corrupt).is_caught(), "{position}");
    }
}

#[test]
fn output_that_does_not_add_up_discards_all_that_the_gpu_has_computed() {
    let Some(device) = OpenCl::open() else { return };
    let corrupt = |number, mut output: Output| {
        output.sort_unstable();
        match number {
            // A wrong sum after the check goes unnoticed at first.
            1 => output[100][1] += 1,
            2 => _ = output.pop(),
            _ => {}
        }
        Some(output)
    };
    assert!(Faulty::new(device, &corrupt).is_caught());
}

/// A host that wants a checkpoint whenever it is asked, and cancels the shard after the third.
struct Eager<'a> {
    blobs: &'a MemoryBlobs,
    checkpoints: Vec<(u64, Vec<u8>)>,
}

impl Host for Eager<'_> {
    fn progress(&mut self, _: u64, _: u64) -> Result<(), Stop> {
        if self.checkpoints.len() < 3 { Ok(()) } else { Err(Stop::Cancelled) }
    }

    fn blobs(&self) -> &dyn Blobs {
        self.blobs
    }

    fn wants_checkpoint(&mut self, _: u64, _: u64) -> bool {
        true
    }

    fn checkpoint(&mut self, cells_done: u64, result: Vec<u8>) {
        self.checkpoints.push((cells_done, result));
    }
}

#[test]
fn checkpoints_and_cancellation_work_as_on_a_cpu() {
    let Some(device) = OpenCl::open() else { return };
    let blobs = MemoryBlobs::default();
    let mut host = Eager { blobs: &blobs, checkpoints: Vec::new() };
    let healthy = Faulty::new(device, &|_, output| Some(output));
    assert_eq!(gpu::run(&payload().encode(), &mut host, &healthy), Err(Stop::Cancelled));
    assert_eq!(healthy.launch_count.get(), 5, "the check, one launch for each checkpoint, and the cancelled one");
    for (count, result) in host.checkpoints {
        assert_eq!(Ok(result), kernel::run(&Payload { count, ..payload() }.encode(), &mut MemoryHost::new(&blobs)));
    }
}
