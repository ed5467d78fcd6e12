//! Built-in workloads. Most run a kernel of `forge-kernels` directly; those with a file here need more than that crate has:
//! vector instructions, files or programs of the machine.

pub mod blas;
pub mod climate_pca;
pub mod ffmpeg;
pub mod null;

use forge_kernels::host::{Host, Stop};

/// Runs a shard of a built-in workload.
pub type Kernel = fn(&[u8], &mut dyn Host) -> Result<Vec<u8>, Stop>;

/// The built-in workloads by kind. All have version 1.
pub const BUILT_IN: [(&str, Kernel); 6] = [
    ("null", null::run),
    ("monte_carlo", forge_kernels::monte_carlo::run),
    ("blas", blas::run),
    ("ffmpeg", ffmpeg::run),
    ("climate_pca", climate_pca::run),
    ("cat_model", forge_kernels::cat_model::run),
];

#[cfg(test)]
mod tests {
    use super::*;
    use forge_adapters::Registry;
    use forge_kernels::host::Bare;
    use forge_projections::adapter::{Adapters, Blobs, JobProgress, NoBlobs, PlanHints};

    /// Records progress reports, and cancels after a number of them.
    struct Recorder {
        seen: Vec<u64>,
        stop_at: usize,
    }

    impl Host for Recorder {
        fn progress(&mut self, cells: u64) -> Result<(), Stop> {
            self.seen.push(cells);
            if self.seen.len() > self.stop_at { Err(Stop::Cancelled) } else { Ok(()) }
        }

        fn blobs(&self) -> &dyn Blobs {
            &NoBlobs
        }
    }

    fn samples(samples: u64) -> Vec<u8> {
        let adapter = Registry.newest("monte_carlo").expect("the family is built in");
        let spec = serde_json::json!({"model": "pi", "samples": samples, "seed": 1});
        let spec = adapter.check_spec(&spec, None).expect("the spec has no fault").spec;
        let hints = PlanHints { shard_cells: Some(samples), slots: 1 };
        let plan = adapter.plan(&JobProgress::new(&spec), hints, &NoBlobs).expect("this family plans without blobs");
        adapter.payload(&spec, &plan.body, 0)
    }

    #[test]
    fn progress_ends_with_all_cells() {
        let mut host = Recorder { seen: vec![], stop_at: usize::MAX };
        assert!(forge_kernels::monte_carlo::run(&samples(400_000), &mut host).is_ok());
        assert!(host.seen.is_sorted() && host.seen.len() > 1);
        assert_eq!(host.seen.last(), Some(&400_000));
    }

    #[test]
    fn a_cancelled_run_stops() {
        let mut host = Recorder { seen: vec![], stop_at: 2 };
        assert_eq!(forge_kernels::monte_carlo::run(&samples(1 << 40), &mut host), Err(Stop::Cancelled));
    }

    #[test]
    fn invalid_payloads_are_rejected() {
        for (kind, run) in BUILT_IN {
            assert_eq!(run(b"what", &mut Bare), Err(Stop::BadPayload), "{kind}");
        }
    }
}
