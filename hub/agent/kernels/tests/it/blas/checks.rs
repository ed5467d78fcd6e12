//! The `blas` checks reject wrong tiles and accept all correct ones.
//!
//! Set `FORGE_FULL=1` to test 10,000 correct tiles.

use super::{SplitMix64, definite, npy};
use forge_adapters::blas::Blas;
use forge_adapters::blas::payload::TileResult;
use forge_adapters::blas::real::{Real, bytes, numbers};
use forge_adapters::encoding::{decode, encode};
use forge_conformance::{MemoryBlobs, MemoryHost};
use forge_kernels::blas as kernel;
use forge_projections::adapter::{Accumulator, Adapter, FinishedStage, JobProgress, PlanHints};
use serde_json::{Value, json};

/// A shard with its correct result, for running the checks on altered tiles.
struct Shard<'a> {
    blobs: &'a MemoryBlobs,
    spec: Vec<u8>,
    plan: Vec<u8>,
    shard: u32,
    result: TileResult,
}

impl<'a> Shard<'a> {
    /// Runs the job up to the given shard of the given stage.
    fn new(spec: Value, stage: usize, shard: u32, blobs: &'a MemoryBlobs) -> Shard<'a> {
        let spec = Blas.check_spec(&spec, None).expect("valid spec").spec;
        let mut done: Vec<(Vec<u8>, u64, Box<dyn Accumulator>)> = Vec::new();
        loop {
            let stages: Vec<FinishedStage<'_>> = done
                .iter()
                .map(|(plan, count, accumulator)| FinishedStage {
                    plan,
                    shard_count: *count,
                    accumulator: accumulator.as_ref(),
                })
                .collect();
            let hints = PlanHints { shard_cells: None, slots: 1 };
            let plan = Blas.plan(&JobProgress { spec: &spec, stages: &stages }, hints, blobs).expect("a plan");
            let run = |shard| {
                kernel::run(&Blas.payload(&spec, &plan.body, shard), &mut MemoryHost::new(blobs)).expect("a result")
            };
            if done.len() == stage {
                let result = decode::<TileResult>(&run(shard)).expect("a part");
                return Shard { blobs, spec, plan: plan.body, shard, result };
            }
            let mut accumulator = Blas.new_accumulator(&spec, &plan.body);
            (0..plan.shard_count as u32).for_each(|shard| accumulator.fold(shard, &run(shard)));
            done.push((plan.body, plan.shard_count, accumulator));
        }
    }

    fn tile<T: Real>(&self) -> Vec<T> {
        numbers(&self.blobs.get(&self.result.blob).expect("the blob exists"))
    }

    /// Returns the mask of checks that the encoded tile `raw` fails.
    fn bits_of(&self, raw: &[u8]) -> u32 {
        let result = TileResult { blob: self.blobs.keep(raw), ..self.result.clone() };
        let bits = Blas.check_result(&self.spec, &self.plan, self.shard, &encode(&result));
        assert_eq!(bits, 0, "the result is well formed");
        Blas.check_blobs(&self.spec, &self.plan, self.shard, &encode(&result), self.blobs).expect("the inputs exist")
    }

    fn bits<T: Real>(&self, tile: &[T]) -> u32 {
        self.bits_of(&bytes(tile))
    }
}

/// Returns corrupted copies of a tile, all of which must be detected.
fn corrupted<T: Real>(tile: &[T], cols: usize) -> Vec<(&'static str, Vec<T>)> {
    let rows = tile.len() / cols;
    let at = |row: usize, col: usize| row * cols + col;
    let size = tile.iter().map(|x| x.to_f64().abs()).sum::<f64>() / tile.len() as f64;
    let e = T::from_f64(size * 0.01);
    let mut all = Vec::new();
    let mut add = |name, change: &dyn Fn(&mut Vec<T>)| {
        let mut tile = tile.to_vec();
        change(&mut tile);
        all.push((name, tile));
    };
    add("one entry", &|t| t[at(rows / 2, cols / 3)] = t[at(rows / 2, cols / 3)] + e);
    add("a cancelling pair", &|t| {
        t[at(1, 0)] = t[at(1, 0)] + e;
        t[at(1, cols - 1)] = t[at(1, cols - 1)] + -e;
    });
    add("a scaled row", &|t| t[at(2, 0)..at(3, 0)].iter_mut().for_each(|x| *x = *x * T::from_f64(1.0001)));
    add("swapped rows", &|t| (0..cols).for_each(|col| t.swap(at(0, col), at(rows - 1, col))));
    add("a NaN", &|t| t[at(rows - 1, 1)] = T::from_f64(f64::NAN));
    add("an infinity", &|t| t[at(0, 1)] = T::from_f64(f64::INFINITY));
    add("all zeros", &|t| t.fill(T::ZERO));
    add("one ulp in every entry", &|t| t.iter_mut().for_each(|x| *x = *x + *x * T::from_f64(2.0 * T::UNIT_ROUNDOFF)));
    all
}

fn corrupted_products_are_rejected<T: Real>(dtype: &str, [m, k, n]: [usize; 3], all_positive: bool) {
    let (rng, blobs) = (&mut SplitMix64(11), &MemoryBlobs::default());
    let mut data = |count: usize| -> Vec<T> {
        let signed = rng.matrix::<T>(count);
        signed.into_iter().map(|x| if all_positive { T::from_f64(x.to_f64().abs()) } else { x }).collect()
    };
    let (a, b, c) = (data(m * k), data(k * n), data(m * n));
    let [m64, k64, n64] = [m, k, n].map(|x| x as u64);
    let spec = json!({"op": "gemm", "dtype": dtype, "alpha": 1.25, "beta": -0.5, "A": npy(blobs, &[m64, k64], &a),
        "B": npy(blobs, &[k64, n64], &b), "C": npy(blobs, &[m64, n64], &c)});
    let shard = Shard::new(spec, 0, 0, blobs);
    let tile = shard.tile::<T>();
    assert_eq!((tile.len(), shard.bits(&tile)), (m * n, 0), "the honest tile");
    for (name, tile) in corrupted(&tile, n) {
        assert_ne!(shard.bits(&tile), 0, "{dtype} {m}x{k}x{n} {all_positive}: {name}");
    }
    assert_ne!(shard.bits_of(&bytes(&tile)[1..]), 0, "wrong length");
}

#[test]
fn wrong_tiles_are_rejected() {
    for all_positive in [false, true] {
        for shape in [[8, 5, 6], [40, 64, 33], [100, 300, 120]] {
            corrupted_products_are_rejected::<f64>("f64", shape, all_positive);
            corrupted_products_are_rejected::<f32>("f32", shape, all_positive);
        }
    }
}

#[test]
fn sign_of_zero_is_checked() {
    let (rng, blobs) = (&mut SplitMix64(12), &MemoryBlobs::default());
    let mut a = rng.matrix::<f64>(30 * 20);
    a[7 * 20..8 * 20].fill(0.0);
    let spec = json!({"op": "gemm", "dtype": "f64", "A": npy(blobs, &[30, 20], &a),
        "B": npy(blobs, &[20, 25], &rng.matrix::<f64>(20 * 25))});
    let shard = Shard::new(spec, 0, 0, blobs);
    let mut tile = shard.tile::<f64>();
    assert_eq!((tile[7 * 25 + 3].to_bits(), shard.bits(&tile)), (0, 0));
    tile[7 * 25 + 3] = -0.0;
    assert_ne!(shard.bits(&tile), 0);
}

#[test]
fn non_canonical_nan_is_rejected() {
    let blobs = &MemoryBlobs::default();
    let a = npy(blobs, &[2, 2], &[f64::NAN, 1.0, 2.0, 3.0]);
    let shard = Shard::new(json!({"op": "gemm", "dtype": "f64", "A": a, "B": a}), 0, 0, blobs);
    let mut raw = bytes(&shard.tile::<f64>());
    assert_eq!(shard.bits_of(&raw), 0);
    raw[7] |= 0x80;
    assert_ne!(shard.bits_of(&raw), 0, "a NaN with a sign");
}

#[test]
fn rows_and_columns_with_nan_or_infinity_are_compared_bit_by_bit() {
    let (rng, blobs) = (&mut SplitMix64(13), &MemoryBlobs::default());
    let (mut a, mut b) = (rng.matrix::<f64>(20 * 12), rng.matrix::<f64>(12 * 16));
    (a[5 * 12 + 2], b[3 * 16 + 9]) = (f64::INFINITY, f64::NAN);
    let spec = json!({"op": "gemm", "dtype": "f64", "A": npy(blobs, &[20, 12], &a), "B": npy(blobs, &[12, 16], &b)});
    let shard = Shard::new(spec, 0, 0, blobs);
    let tile = shard.tile::<f64>();
    assert_eq!(shard.bits(&tile), 0, "the honest tile");
    for (row, col) in [(5, 0), (5, 9), (0, 9), (19, 9), (10, 3)] {
        let mut tile = tile.clone();
        tile[row * 16 + col] = 1.0;
        assert_ne!(shard.bits(&tile), 0, "entry ({row}, {col})");
    }
}

#[test]
fn only_correct_overflow_is_accepted() {
    let blobs = &MemoryBlobs::default();
    let a = npy(blobs, &[2, 2], &[1e30f32, 1e30, 1.0, -1e30]);
    let spec = json!({"op": "gemm", "dtype": "f32", "A": a, "B": npy(blobs, &[2, 2], &[1e30f32, 2.0, -1e30, 3.0])});
    let shard = Shard::new(spec, 0, 0, blobs);
    let tile = shard.tile::<f32>();
    assert!(tile[0].is_nan() && shard.bits(&tile) == 0);
    for at in 0..4 {
        let mut tile = tile.clone();
        tile[at] = 0.0;
        assert_ne!(shard.bits(&tile), 0, "{at}");
    }
}

#[test]
fn wrong_products_of_a_batch_are_rejected() {
    let (rng, blobs) = (&mut SplitMix64(14), &MemoryBlobs::default());
    let spec = json!({"op": "gemm_batched", "dtype": "f32", "A": npy(blobs, &[16, 6, 7], &rng.matrix::<f32>(16 * 42)),
        "B": npy(blobs, &[16, 7, 5], &rng.matrix::<f32>(16 * 35))});
    let shard = Shard::new(spec, 0, 1, blobs);
    let tile = shard.tile::<f32>();
    assert_eq!((tile.len(), shard.bits(&tile)), (4 * 30, 0), "four of sixteen products");
    for (name, tile) in corrupted(&tile, 5) {
        assert_ne!(shard.bits(&tile), 0, "{name}");
    }
}

fn corrupted_factors_are_rejected<T: Real>(dtype: &str) {
    let (rng, blobs) = (&mut SplitMix64(15), &MemoryBlobs::default());
    let a = npy(blobs, &[60, 60], &definite::<T>(rng, 60));
    for (stage, shard) in [(0, 0), (1, 2), (2, 0), (3, 1), (4, 0), (6, 0)] {
        let spec = json!({"op": "cholesky", "dtype": dtype, "A": a, "tile": [16, 16]});
        let shard = Shard::new(spec, stage, shard, blobs);
        let tile = shard.tile::<T>();
        assert_eq!(shard.bits(&tile), 0, "the honest tile of stage {stage}");
        for (name, tile) in corrupted(&tile, shard.result.cols as usize) {
            assert_ne!(shard.bits(&tile), 0, "{dtype} stage {stage}: {name}");
        }
        if stage % 2 == 0 {
            let mut tile = tile.clone();
            tile[1] = -T::ZERO;
            assert_ne!(shard.bits(&tile), 0, "a negative zero above the diagonal");
            // Negating a column of L leaves L·Lᵀ unchanged.
            let cols = shard.result.cols as usize;
            let mut tile = shard.tile::<T>();
            (0..tile.len()).filter(|at| at % cols == 1).for_each(|at| tile[at] = -tile[at]);
            assert_ne!(shard.bits(&tile), 0, "a negative pivot");
        }
    }
}

#[test]
fn wrong_tiles_of_a_factor_are_rejected() {
    corrupted_factors_are_rejected::<f64>("f64");
    corrupted_factors_are_rejected::<f32>("f32");
}

fn honest<T: Real>(dtype: &str, rng: &mut SplitMix64, blobs: &MemoryBlobs) {
    let mut side = |most: u64| 1 + (rng.next() % most) as usize;
    let (m, k, n) = (side(24), side(200), side(24));
    let kind = rng.next() % 4;
    let mut data = |count: usize| -> Vec<T> {
        let mut one = |_| match kind {
            0 => rng.signed::<T>().to_f64(),
            1 => rng.signed::<T>().to_f64().abs(),
            2 => 0.1,
            // Values of widely varying magnitude, including some that underflow.
            _ => rng.signed::<T>().to_f64() * power_of_two((rng.next() % 120) as i32 - 100),
        };
        (0..count).map(|at| T::from_f64(one(at))).collect()
    };
    let (a, b, c) = (data(m * k), data(k * n), data(m * n));
    let [m64, k64, n64] = [m, k, n].map(|x| x as u64);
    let beta = if rng.next().is_multiple_of(2) { 0.0 } else { -0.9 };
    let spec = json!({"op": "gemm", "dtype": dtype, "alpha": 0.3, "beta": beta, "A": npy(blobs, &[m64, k64], &a),
        "B": npy(blobs, &[k64, n64], &b), "C": npy(blobs, &[m64, n64], &c)});
    let shard = Shard::new(spec, 0, 0, blobs);
    assert_eq!(shard.bits(&shard.tile::<T>()), 0, "{dtype} {m}x{k}x{n}, data of kind {kind}");
}

fn power_of_two(power: i32) -> f64 {
    f64::from_bits(((1023 + power) as u64) << 52)
}

#[test]
fn correct_tiles_are_never_rejected() {
    let count = if std::env::var("FORGE_FULL").is_ok() { 5_000 } else { 150 };
    let rng = &mut SplitMix64(16);
    for _ in 0..count {
        let blobs = &MemoryBlobs::default();
        honest::<f64>("f64", rng, blobs);
        honest::<f32>("f32", rng, blobs);
    }
}
