//! Tests that a GPU gives the CPU's bits, and measures whether it is faster.

use super::device::{Accelerator, NoOutput, Verdict};
use forge_adapters::monte_carlo::model::{Gbm, Model, Right};
use forge_adapters::monte_carlo::payload::{self, Payload};
use forge_adapters::monte_carlo::plan::cell_cost_ns;
use forge_adapters::monte_carlo::spec::SAMPLES_MAX;
use forge_event::GpuUse;
use forge_kernels::gpu::{Gpu, Launch, Output};
use forge_kernels::host::{Bare, Host, Stop};
use forge_kernels::monte_carlo::ShardRun;
use forge_kernels::monte_carlo::gpu::{Program, Setback};
use std::time::{Duration, Instant};

/// An expression whose values include NaN, infinities and subnormal numbers, which a fast but inexact mode of a GPU
/// would get wrong.
const AWKWARD: &str =
    "if(u0 < 0.02, ln(z0), if(u0 < 0.04, 1e-310 * z1, if(u0 < 0.06, exp(900 * z0), sqrt(u1) * z0 / z1)))";
const OPTION: Gbm = Gbm {
    spot: 100.0,
    strike: 100.0,
    rate: 0.05,
    dividend_yield: 0.0,
    volatility: 0.2,
    maturity: 1.0,
    option: Right::Call,
};
/// The model on which speeds are compared.
const TIMED: Model = Model::Asian { gbm: OPTION, steps: 64, geometric: false };
/// The number of samples that is timed first. It takes a CPU about a millisecond.
const TIMED_SAMPLES_MIN: u64 = 4096;
/// How long a launch should take. A longer one delays cancellation, and freezes a desktop that the GPU also draws.
const LAUNCH_TIME: Duration = Duration::from_millis(50);

/// A GPU under test, which remembers why a launch has failed.
struct Tested<'a> {
    device: &'a Accelerator,
    failure: Option<NoOutput>,
}

impl Gpu for Tested<'_> {
    fn launch_cost_ns(&self) -> u64 {
        u64::MAX
    }

    fn launch(&mut self, launch: &Launch, host: &mut dyn Host) -> Result<Option<Output>, Stop> {
        Ok(self.device.run(launch, host).map_err(|failure| self.failure = Some(failure)).ok())
    }

    fn report_wrong(&mut self) {}
}

impl Tested<'_> {
    /// Starts an endless shard of a model, and compares its first samples with the CPU's.
    fn check(&mut self, model: Model, has_distribution: bool) -> Result<(ShardRun, Program), Setback> {
        let payload = Payload {
            format: payload::FORMAT,
            model,
            seed: 0x243f_6a88_85a3_08d3,
            stream: 0x1319_8a2e_0370_7344,
            antithetic: has_distribution,
            first: 0,
            count: SAMPLES_MAX,
            edges: has_distribution.then(|| vec![-1.0, 0.0, 0.5, 2.0]),
            sketch: has_distribution,
            tail_lengths: [if has_distribution { 500 } else { 0 }; 2],
            samples: SAMPLES_MAX,
        };
        let mut run = ShardRun::new(&payload.encode(), &mut Bare).expect("the payload is valid");
        let program = run.program().expect("the model runs on GPUs");
        self.launch(&Launch::compile(&program.source), &mut Bare).map_err(Setback::Stopped)?.ok_or(Setback::Lost)?;
        run.check(self, &program, &mut Bare)?;
        Ok((run, program))
    }

    /// Returns the seconds per sample of one CPU and of the GPU.
    fn measure(&mut self) -> Result<[f64; 2], Setback> {
        self.check(Model::Expr { expression: AWKWARD.into(), constants: Vec::new() }, true)?;
        let (mut run, program) = self.check(TIMED, false)?;
        // The best of several times is the least affected by whatever else the machine is doing.
        let mut on_cpu = Duration::MAX;
        for _ in 0..5 {
            let began = Instant::now();
            run.advance(TIMED_SAMPLES_MIN);
            on_cpu = on_cpu.min(began.elapsed());
        }
        let mut samples = TIMED_SAMPLES_MIN;
        loop {
            let began = Instant::now();
            run.advance_on(self, &program, samples, &mut Bare)?;
            let on_gpu = began.elapsed();
            if on_gpu >= LAUNCH_TIME {
                return Ok([on_cpu.as_secs_f64() / TIMED_SAMPLES_MIN as f64, on_gpu.as_secs_f64() / samples as f64]);
            }
            samples *= 2;
        }
    }
}

/// Tests a GPU that would do the work of `cpus` CPUs. Returns `None` if a task has interrupted the test.
pub fn run(device: &Accelerator, cpus: f64) -> Option<Verdict> {
    let mut tested = Tested { device, failure: None };
    let [cpu_seconds, gpu_seconds] = match (tested.measure(), tested.failure) {
        (Ok(seconds), _) => seconds,
        (Err(Setback::Wrong), _) => return Some(Verdict::unused(GpuUse::Differs, "in the self-test")),
        (_, Some(NoOutput::NotOpened(error))) => {
            return Some(Verdict::unused(GpuUse::NoOpenCl, format!("the driver {error}")));
        }
        (_, Some(NoOutput::Failed(error))) => {
            return Some(Verdict::unused(GpuUse::Failing, format!("the driver {error}")));
        }
        _ => return None,
    };
    let speed_in_cpus = cpu_seconds / gpu_seconds;
    if speed_in_cpus < cpus && !device.settings.ignores_speed {
        return Some(Verdict::unused(GpuUse::Slower, ""));
    }
    tracing::info!("GPU {} computes Monte Carlo shards {speed_in_cpus:.0} times as fast as one CPU", device.gpu.index);
    let launch_samples = LAUNCH_TIME.as_secs_f64() / gpu_seconds;
    let launch_cost_ns = (launch_samples * cell_cost_ns(&TIMED, false, 0) as f64) as u64;
    Some(Verdict { state: GpuUse::Used, detail: String::new(), launch_cost_ns })
}
