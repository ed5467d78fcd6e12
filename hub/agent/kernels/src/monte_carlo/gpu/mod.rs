//! Computes a shard on a GPU, with the bits that a CPU would give.
//!
//! The values of the samples are the easy part: [`program`] prints the models' own Rust code as OpenCL C. But a GPU
//! computes nearly 10¹¹ values per second, which no bus could carry to the CPU. So the GPU also has to reduce them, and
//! in an order that nobody controls. Each statistic therefore has a fast path that is exact for almost all values, and
//! a slow one for the rest:
//!
//! | Statistic | Almost all values | The rest |
//! |---|---|---|
//! | Sum, sum of squares | Three integer limbs, at a scale taken from the first samples | Added digit by digit in global memory |
//! | Histogram, sketch | Counted in a work-group's cache | Counted in global memory |
//! | Fine sketch | Counted in a bucket that the shard already has | Listed for the CPU |
//! | Exact tails | Below the shard's threshold, and dropped | Listed for the CPU |
//! | `sin`, `cos`, `pow` | Approximated | The sample is listed, and the CPU computes it |
//!
//! A *launch* is one run of the program, for the shard's next samples. It takes about 50 ms, and between launches the
//! shard reports progress and sends checkpoints as it does on a CPU. The lists have a fixed capacity. If a launch of
//! 10⁶ samples lists 8,192 values, the next one has 4·10⁶ samples, so that it fills about a quarter of a list.
//!
//! # Invariants
//!
//! * A launch is added to the shard as a whole or not at all. A shard can therefore move between the CPU and any GPU
//!   after any launch, and a GPU that is lost costs only the launch that it was running.
//! * Before a GPU computes anything that counts, it computes a few of the shard's samples beside the CPU. All
//!   statistics have to agree.

mod launch;
mod layout;
mod program;

pub use program::{Program, ProgramWriter};

use super::ShardRun;
use super::exact_sums::Scale;
use crate::gpu::{Gpu, Gpus};
use crate::host::{Host, Stop};
use forge_adapters::monte_carlo::payload::Payload;
use forge_adapters::monte_carlo::plan::cell_cost_ns;
use forge_contract::adapter::GPU_STAGE_NS_MIN;
use launch::Batch;

/// The shortest shard, on a CPU, that is worth a GPU's check and launches.
const SHARD_NS_MIN: u64 = 10_000_000;
/// The check of a GPU takes this fraction of the samples that a CPU computes between two progress reports.
const CHECKS_PER_BATCH: u64 = 8;
/// The fixed-point scale allows for values this many times the largest of the first samples.
const HEADROOM: f64 = 64.0;
/// A launch may always have this many samples, however long they take. Fewer would leave most of a GPU idle.
const LAUNCH_SAMPLES_MIN: u64 = 1 << 16;
/// The number of list entries that a launch aims at.
const LISTED_TARGET: u64 = layout::LIST_ENTRIES_MAX as u64 / 4;
/// If a GPU hands back more than one in this many samples, the CPU is faster alone.
const SAMPLES_PER_DECLINED_MIN: u64 = 32;

/// Why a GPU has not computed all the samples that it was asked for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Setback {
    /// The shard has lost the GPU, and may go on with another.
    Lost,
    /// Too many samples need functions that only the CPU has.
    Unsuitable,
    /// The GPU has computed something wrongly.
    Wrong,
    Stopped(Stop),
}

/// Returns whether a GPU can compute a shard, and the shard and its job are large enough to gain from that.
pub fn is_worthwhile(payload: &Payload) -> bool {
    let cost_ns = |samples: u64| samples.saturating_mul(cell_cost_ns(&payload.model, payload.antithetic, 0));
    payload.model.runs_on_gpus()
        && cost_ns(payload.count) >= SHARD_NS_MIN
        && cost_ns(payload.samples) >= GPU_STAGE_NS_MIN
}

/// Like [`run`](super::run), and with the same result, but uses a GPU whenever one is available.
///
/// # Errors
/// As for `run`.
pub fn run(payload: &[u8], host: &mut dyn Host, gpus: &dyn Gpus) -> Result<alloc::vec::Vec<u8>, Stop> {
    let mut run = ShardRun::new(payload, host)?;
    let mut program = run.program();
    while run.done < run.payload.count {
        if let Some(compiled) = &program
            && let Some(mut gpu) = gpus.acquire(&compiled.source, host)?
        {
            match run.finish_on(&mut *gpu, compiled, host) {
                Ok(()) | Err(Setback::Lost) => {}
                Err(Setback::Unsuitable) => program = None,
                Err(Setback::Wrong) => {
                    gpu.report_wrong();
                    // Nothing that this GPU has added to the shard can be trusted.
                    run = ShardRun::new(payload, host)?;
                }
                Err(Setback::Stopped(stop)) => return Err(stop),
            }
        }
        run.advance(run.batch);
        run.report(host)?;
    }
    run.result(host)
}

impl ShardRun {
    /// Returns the program with which a GPU computes this shard, or `None` if the model has none.
    pub fn program(&self) -> Option<Program> {
        self.evaluator.program(&self.payload)
    }

    /// Checks a GPU against the CPU, and then computes the rest of the shard on it.
    fn finish_on(&mut self, gpu: &mut dyn Gpu, program: &Program, host: &mut dyn Host) -> Result<(), Setback> {
        self.check(gpu, program, host)?;
        self.advance_on(gpu, program, u64::MAX, host)
    }

    /// Computes a few samples on the CPU, and checks that a GPU gives the same statistics for them.
    ///
    /// # Errors
    /// [`Setback::Wrong`] if it does not, or any other setback of [`ShardRun::advance_on`].
    pub fn check(&mut self, gpu: &mut dyn Gpu, program: &Program, host: &mut dyn Host) -> Result<(), Setback> {
        let count = (self.batch / CHECKS_PER_BATCH).next_multiple_of(super::BATCH_SAMPLES_MIN);
        // These first samples show the scale of the values, so that the check takes the same paths as later launches.
        self.advance(count);
        let start = self.done;
        let before = self.statistics.clone();
        self.advance(count);
        let end = core::mem::replace(&mut self.done, start);
        let mut on_cpu = core::mem::replace(&mut self.statistics, before);

        let outcome = self.advance_on(gpu, program, count, &mut Unreported(host));
        let agrees = self.statistics.summary(&self.payload, end) == on_cpu.summary(&self.payload, end);
        self.done = end;
        self.statistics = on_cpu;
        outcome?;
        if agrees { Ok(()) } else { Err(Setback::Wrong) }
    }

    /// Computes up to `samples` more samples on a GPU, without checking it first.
    ///
    /// # Errors
    /// A setback. The samples of the launches before it remain part of the shard.
    pub fn advance_on(
        &mut self,
        gpu: &mut dyn Gpu,
        program: &Program,
        samples: u64,
        host: &mut dyn Host,
    ) -> Result<(), Setback> {
        let until = self.payload.count.min(self.done.saturating_add(samples));
        let cost_ns = cell_cost_ns(&self.payload.model, self.payload.antithetic, 0);
        let size_max = (gpu.launch_cost_ns() / cost_ns).clamp(LAUNCH_SAMPLES_MIN, launch::SAMPLES_MAX);
        // Tails and fine sketches list many values at first. Declined samples are rare, but not in every expression.
        let mut size = if self.lists_values() { LISTED_TARGET } else { size_max };
        // A GPU computes whole pairs of samples, and the CPU any single sample at either end.
        self.advance(((self.payload.first + self.done) % 2).min(until - self.done));
        let scale = self.scale();
        while until - self.done >= 2 {
            let count = size.min(until - self.done) / 2 * 2;
            let batch = Batch::new(self, program, scale, count);
            let output = gpu.launch(&batch.launch, host).map_err(Setback::Stopped)?.ok_or(Setback::Lost)?;
            let gathered = batch.gather(self, &output).ok_or(Setback::Wrong)?;
            if gathered.listed_count > count {
                return Err(Setback::Wrong);
            }
            if !gathered.has_overflowed() {
                batch.add_to(self, &gathered);
                self.report(host).map_err(Setback::Stopped)?;
            }
            if count >= LISTED_TARGET && gathered.declined.len() as u64 > count / SAMPLES_PER_DECLINED_MIN {
                return Err(Setback::Unsuitable);
            }
            size = (count * LISTED_TARGET / gathered.listed_count.max(1)).min(size_max);
        }
        self.advance(until - self.done);
        Ok(())
    }

    /// Returns whether the shard has tails or a fine sketch, for which a launch lists values.
    fn lists_values(&mut self) -> bool {
        self.payload.tail_lengths != [0; 2] || self.payload.sketch && self.statistics.fine_sketch.current().is_some()
    }

    /// Returns a fixed-point scale that suits the values so far. It affects only the speed.
    fn scale(&self) -> Scale {
        let range = self.statistics.range;
        let largest = range.min().value().abs().max(range.max().value().abs());
        let fitting = |magnitude: f64| Scale::fitting((magnitude * HEADROOM).to_bits());
        let observed = if largest > 0.0 { fitting(largest) } else { None };
        observed.or(fitting(1.0)).expect("1 is neither huge nor infinite")
    }
}

/// A host that passes on cancellation but takes no checkpoints, for samples that must not count.
struct Unreported<'a>(&'a mut dyn Host);

impl Host for Unreported<'_> {
    fn progress(&mut self, _: u64, _: u64) -> Result<(), Stop> {
        self.0.progress(0, 1)
    }

    fn blobs(&self) -> &dyn forge_contract::adapter::Blobs {
        self.0.blobs()
    }
}
