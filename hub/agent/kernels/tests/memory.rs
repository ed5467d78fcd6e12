//! Measures the memory of every step of a job, and compares it with what the adapter declared beforehand.

use forge_adapters::Registry;
use forge_adapters::climate_pca::source::Source;
use forge_adapters::climate_pca::spec::Selection;
use forge_adapters::climate_pca::stage::Input;
use forge_adapters::climate_pca::storage::{Filter, Storage};
use forge_adapters::npy::{Dtype, Header};
use forge_conformance::{Kernel, MemoryBlobs};
use forge_contract::adapter::{
    Accumulator, Adapters, Blobs, Fault, FinishedStage, JobProgress, MemoryCause, Plan, PlanHints, UNRESERVED_BYTES_MAX,
};
use forge_event::{Digest, ShardIndex};
use forge_kernels::climate_pca::Netcdf;
use forge_kernels::host::{Host, Stop};
use serde_json::{Value, json};
use std::cell::Cell;

const MIB: u64 = 1 << 20;
/// What a shard may use if it reserves nothing.
const UNRESERVED_SHARD_BYTES: u64 = 32 * MIB;

/// Blobs that record what is reserved and read, and whose own memory is not counted.
struct Recorder<'a> {
    blobs: &'a MemoryBlobs,
    reserved: Cell<u64>,
    read: Cell<u64>,
}

impl Recorder<'_> {
    fn new(blobs: &MemoryBlobs) -> Recorder<'_> {
        Recorder { blobs, reserved: Cell::new(0), read: Cell::new(0) }
    }
}

impl Blobs for Recorder<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.blobs.bytes(digest)
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        self.read.set(self.read.get() + buffer.len() as u64);
        self.blobs.read(digest, first, buffer)
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let mut all = Vec::new();
        let mut digest = Digest::default();
        for part in parts {
            let part = part?;
            allocation_counter::opt_out(|| all.extend_from_slice(&part));
        }
        let bytes = all.len() as u64;
        allocation_counter::opt_out(|| digest = self.blobs.keep(&std::mem::take(&mut all)));
        Ok((digest, bytes))
    }

    fn reserve(&self, bytes: u64, _: MemoryCause) -> Result<(), Fault> {
        self.reserved.set(self.reserved.get().max(bytes));
        Ok(())
    }
}

impl Host for Recorder<'_> {
    fn progress(&mut self, _: u64, _: u64) -> Result<(), Stop> {
        Ok(())
    }

    fn blobs(&self) -> &dyn Blobs {
        self
    }
}

/// Returns the outcome of `work` and its peak memory.
fn measured<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let mut outcome = None;
    let peak = allocation_counter::measure(|| outcome = Some(work())).bytes_max;
    (outcome.expect("the work has run"), peak)
}

/// Runs a job, asserts that no step uses more memory than it declared, and returns the hub's largest reservation.
fn run(kind: &str, spec: Value, shard_cells: Option<u64>, blobs: &MemoryBlobs, kernel: Kernel<'_>) -> u64 {
    let adapter = Registry.newest(kind).and_then(|adapter| adapter.reducer()).expect("a built-in kind");
    let spec = &adapter.check_spec(&spec, shard_cells).expect("the spec is valid").spec;
    let largest = Cell::new(0);
    let on_hub = |step: &str, work: &mut dyn FnMut(&dyn Blobs)| {
        let recorder = Recorder::new(blobs);
        let ((), peak) = measured(|| work(&recorder));
        let reserved = recorder.reserved.get();
        println!("{kind} {step}: {} MiB used, {} MiB reserved", peak / MIB, reserved / MIB);
        assert!(peak <= reserved + UNRESERVED_BYTES_MAX, "{step} used {peak} bytes, but reserved {reserved}");
        largest.set(largest.get().max(reserved));
    };
    on_hub("validation", &mut |blobs| adapter.check_inputs(spec, blobs).expect("the inputs are valid"));
    let mut done: Vec<(Plan, Box<dyn Accumulator>)> = Vec::new();
    loop {
        let past = JobProgress { spec, stages: &forge_conformance::finished_stages(&done) };
        if done.last().is_some_and(|(plan, _)| plan.last) {
            on_hub("reduction", &mut |blobs| drop(adapter.reduce(&past, blobs).expect("the job has a result")));
            return largest.get();
        }
        let mut plan = None;
        on_hub("planning", &mut |blobs| {
            plan = Some(adapter.plan(&past, PlanHints { shard_cells, cpus: 1, ..PlanHints::default() }, blobs))
        });
        let plan = plan.expect("the work has run").expect("the stage can be planned");
        let declared = adapter.shard_resources(spec, &plan).memory_bytes;
        let mut accumulator = adapter.new_accumulator(spec, &plan.body);
        for shard in 0..plan.shard_count as ShardIndex {
            let payload = adapter.payload(spec, &plan.body, shard);
            let (result, peak) = measured(|| kernel(&payload, &mut Recorder::new(blobs)).expect("the shard succeeds"));
            println!("{kind} shard: {} MiB used, {} MiB reserved", peak / MIB, declared / MIB);
            assert!(peak <= declared.max(UNRESERVED_SHARD_BYTES), "a shard used {peak} bytes, but declared {declared}");
            on_hub("check", &mut |blobs| {
                assert_eq!(adapter.check_blobs(spec, &plan.body, shard, &result, blobs), Ok(0))
            });
            accumulator.fold(shard, &result);
        }
        done.push((plan, accumulator));
    }
}

fn npy(blobs: &MemoryBlobs, shape: &[u64], entry: impl Fn(u64) -> f64) -> String {
    let mut file = Header::c_order(Dtype::F64, shape).encode();
    (0..shape.iter().product()).for_each(|at| file.extend_from_slice(&entry(at).to_le_bytes()));
    blobs.keep(&file).to_string()
}

/// Runs a product of zeros.
fn gemm([rows, inner, cols]: [u64; 3], tile: [u64; 2]) -> u64 {
    let blobs = &MemoryBlobs::default();
    let a = npy(blobs, &[rows, inner], |_| 0.0);
    let b = npy(blobs, &[inner, cols], |_| 0.0);
    run(
        "blas",
        json!({"op": "gemm", "dtype": "f64", "A": a, "B": b, "tile": tile}),
        None,
        blobs,
        &forge_kernels::blas::run,
    )
}

#[test]
fn narrow_tiles_and_long_sums_are_cheap_to_check() {
    for (shape, tile) in [([1, 1, 1 << 17], [1, 1 << 17]), ([1 << 17, 1, 1], [1 << 17, 1]), ([1, 1 << 17, 1], [1, 1])] {
        let reserved = gemm(shape, tile);
        assert!(reserved <= 8 * MIB, "{shape:?} reserved {reserved} bytes");
    }
}

#[test]
#[ignore = "needs inputs that are large enough to dominate the memory use"]
fn wide_product_of_empty_matrices_is_assembled_in_pieces() {
    let reserved = gemm([2, 0, 3 << 20], [1, 1 << 20]);
    assert!(reserved <= 17 * MIB, "reserved {reserved} bytes");
}

#[test]
fn large_tile_stays_within_its_reservations() {
    assert!(gemm([1200, 1, 1200], [1200, 1200]) > 8 * MIB);
}

#[test]
fn hub_reads_each_matrix_about_once_however_many_tiles_there_are() {
    const SIDE: u64 = 96;
    let adapter = Registry.newest("blas").and_then(|adapter| adapter.reducer()).expect("a built-in kind");
    let blobs = &MemoryBlobs::default();
    let a = npy(blobs, &[SIDE, SIDE], |at| (at % 11) as f64);
    let spec = &adapter.check_spec(&json!({"A": a, "B": a, "tile": [6, 6]}), None).expect("the spec is valid").spec;
    let hub = Recorder::new(blobs);
    let plan = adapter.plan(&JobProgress::new(spec), PlanHints::default(), &hub).expect("the job can be planned");
    let mut accumulator = adapter.new_accumulator(spec, &plan.body);
    let mut sampled = 0;
    for shard in 0..plan.shard_count as ShardIndex {
        let result = forge_kernels::blas::run(&adapter.payload(spec, &plan.body, shard), &mut Recorder::new(blobs));
        let result = result.expect("the shard succeeds");
        let checker = Recorder::new(blobs);
        assert_eq!(adapter.check_blobs(spec, &plan.body, shard, &result, &checker), Ok(0));
        sampled += u64::from(checker.read.get() > 0);
        accumulator.fold(shard, &result);
    }
    assert!((1..=16).contains(&sampled), "{sampled} of {} tiles were sampled", plan.shard_count);
    let stages = [FinishedStage { plan: &plan.body, shard_count: plan.shard_count, accumulator: accumulator.as_ref() }];
    assert!(plan.last);
    adapter.reduce(&JobProgress { spec, stages: &stages }, &hub).expect("the job has a result");
    // The hub may read A, B, the tiles and the output once each, plus a few headers.
    assert!(hub.read.get() <= 4 * 8 * SIDE * SIDE + 1024, "read {} bytes", hub.read.get());
}

#[test]
fn bootstrap_stays_within_its_reservations() {
    let blobs = &MemoryBlobs::default();
    let params = json!({"column": npy(blobs, &[(1 << 21) + 1], |at| at as f64), "statistic": "median"});
    let spec = json!({"model": "bootstrap", "params": params, "samples": 1, "seed": 1});
    run("monte_carlo", spec, None, blobs, &forge_kernels::monte_carlo::run);
}

#[test]
fn exact_tails_stay_within_their_reservations() {
    let spec = json!({"model": "expr", "params": {"expression": "u0"}, "samples": 1_000_000,
        "quantiles": [0.45, 0.55], "exact_tail": true});
    run("monte_carlo", spec, Some(1_000_000), &MemoryBlobs::default(), &forge_kernels::monte_carlo::run);
}

#[test]
#[ignore = "needs inputs that are large enough to dominate the memory use"]
fn losses_by_location_stay_within_their_reservations() {
    let blobs = &MemoryBlobs::default();
    let mut exposure = String::from("lat,lon,value,id\n");
    (0..150_000).for_each(|id| exposure += &format!("25,-80,9,{id}\n"));
    let tracks = b"track,node,dt_h,lat,lon,pcen_mb\na,0,0,25,-79,930\na,1,1,25,-79.7,930\n";
    let spec = json!({"tracks": blobs.keep(tracks).to_string(), "members": 1, "years": 1, "group_by": ["id"],
        "exposure": blobs.keep(exposure.as_bytes()).to_string()});
    assert!(run("cat_model", spec, None, blobs, &forge_kernels::cat_model::run) > 16 * MIB);
}

#[test]
#[ignore = "needs inputs that are large enough to dominate the memory use"]
fn catastrophe_model_stays_within_its_reservations() {
    let blobs = &MemoryBlobs::default();
    // Make the file expensive to hold in memory: every line is a separate track with a 50-character name.
    let mut tracks = String::from("track,node,dt_h,lat,lon,pcen_mb\n");
    (0..20_000).for_each(|track| tracks += &format!("{track:0>50},0,0,25,-80,950\n"));
    let spec = json!({"tracks": blobs.keep(tracks.as_bytes()).to_string(), "members": 19, "years": 1e6,
        "exposure": blobs.keep(b"lat,lon,value,deductible\n25,-80,9,1\n").to_string(), "years_simulated": 1 << 18});
    assert!(run("cat_model", spec, Some(1 << 18), blobs, &forge_kernels::cat_model::run) > 16 * MIB);
}

/// Stands in for the NetCDF reader, which `.npy` files do not need.
struct NoNetcdf;

impl Netcdf for NoNetcdf {
    fn describe(&self, _: &Input, _: &Selection, _: &mut dyn Host) -> Result<(Source, Storage), Stop> {
        unreachable!("the tests have no NetCDF files")
    }

    fn unfilter(&self, _: &Filter, _: &[u8], _: usize, _: usize, _: &mut Vec<u8>) -> Result<(), Fault> {
        unreachable!("the tests have no NetCDF files")
    }
}

fn run_pca(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    forge_kernels::climate_pca::run(payload, host, &NoNetcdf)
}

fn pca(members: Vec<String>) -> Value {
    json!({"members": members, "weights": "none", "modes": 1, "mask": "nan",
        "outputs": ["eigenvalues", "eofs", "pcs", "netcdf", "reconstruction"]})
}

#[test]
fn sparse_climate_field_stays_within_its_reservations() {
    const POINTS: u64 = 1 << 18;
    let blobs = &MemoryBlobs::default();
    let is_valid = |point| point == 0 || point == POINTS - 1;
    let field = npy(blobs, &[3, POINTS], |at| if is_valid(at % POINTS) { (at * at % 7) as f64 } else { f64::NAN });
    for shard_cells in [None, Some(1)] {
        assert!(run("climate_pca", pca(vec![field.clone()]), shard_cells, blobs, &run_pca) > 16 * MIB);
    }
}

#[test]
#[ignore = "needs inputs that are large enough to dominate the memory use"]
fn every_way_of_finding_modes_stays_within_its_reservations() {
    let blobs = &MemoryBlobs::default();
    for (shape, modes) in [([400_000, 12], 10), ([1500, 4000], 10), ([4200, 4300], 40), ([700, 30_000], 256)] {
        let field =
            npy(blobs, &shape, |at| (at % shape[1] % 61 * (at / shape[1] % 59) % 67) as f64 + (at % 1009) as f64 / 1e3);
        run("climate_pca", json!({"members": [field], "modes": modes, "detrend": true}), None, blobs, &run_pca);
    }
}

#[test]
fn headers_are_read_up_to_a_limit_at_submission() {
    let adapter = Registry.newest("climate_pca").expect("a built-in kind");
    let blobs = &MemoryBlobs::default();
    let line = npy(blobs, &[2, 2], |at| at as f64) + "\n";
    let header_bytes_read = |files: usize| {
        let manifest = line.repeat(files);
        let spec = json!({"manifest": blobs.keep(manifest.as_bytes()).to_string()});
        let spec = adapter.check_spec(&spec, None).expect("the spec is valid").spec;
        let recorder = Recorder::new(blobs);
        adapter.check_inputs(&spec, &recorder).expect("the files are valid");
        recorder.read.get() - manifest.len() as u64
    };
    assert_eq!(header_bytes_read(2000), header_bytes_read(1000));
}

#[test]
fn fuzz_corpus_is_parsed_within_its_reservations() {
    for target in forge_fuzz::TARGETS {
        let corpus = target.corpus();
        assert!(!corpus.is_empty(), "{} has no corpus", target.name);
        for (name, bytes) in corpus {
            println!("{}/{name}", target.name);
            assert!(target.run(&bytes) || name.starts_with("finding-"), "a valid input was rejected");
        }
    }
}
