//! The `blas` checks reject wrong tiles and accept all correct ones.
//!
//! Set `FORGE_FULL=1` to test 20,000 correct jobs.

use super::{Real, SplitMix64, bytes, definite, npy, numbers, test_job};
use forge_adapters::blas::Blas;
use forge_adapters::blas::payload::TileResult;
use forge_conformance::{MemoryBlobs, MemoryHost};
use forge_contract::adapter::{Accumulator, Adapter, JobProgress, Plan, PlanHints, Reducer};
use forge_kernels::blas as kernel;
use forge_spec::encoding::{decode, encode};
use serde_json::{Value, json};

/// What happens to a job in which one tile was altered.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Outcome {
    Succeeded,
    /// The tile was accepted, but the final check of the output identified it as wrong.
    Traced,
    /// The tile was rejected on arrival, so another agent would compute it.
    TileRejected,
    Failed(&'static str),
}

/// Stands for the second tile of shard 0, in place of a shard's index.
const SECOND_TILE: u32 = u32::MAX;

/// Runs a job in which `alter` changes the encoded tiles of these stages and shards.
fn run(job: &Value, places: &[(usize, u32)], blobs: &MemoryBlobs, alter: &dyn Fn(Vec<u8>) -> Vec<u8>) -> Outcome {
    let spec = &Blas.check_spec(job, None).expect("valid spec").spec;
    let mut is_altered = false;
    let mut done: Vec<(Plan, Box<dyn Accumulator>)> = Vec::new();
    loop {
        let past = JobProgress { spec, stages: &forge_conformance::finished_stages(&done) };
        if done.last().is_some_and(|(plan, _)| plan.last) {
            return match Blas.reduce(&past, blobs) {
                Ok(_) if is_altered => Outcome::Failed("a wrong output"),
                Ok(_) => Outcome::Succeeded,
                Err(fault) if places.iter().all(|(_, shard)| fault.suspects.contains(*shard)) => Outcome::Traced,
                Err(fault) => Outcome::Failed(fault.code.name()),
            };
        }
        let plan = Blas.plan(&past, PlanHints::default(), blobs).expect("a plan");
        let mut accumulator = Blas.new_accumulator(spec, &plan.body);
        for shard in 0..plan.shard_count as u32 {
            let Ok(mut result) = kernel::run(&Blas.payload(spec, &plan.body, shard), &mut MemoryHost::new(blobs))
            else {
                return Outcome::Failed("a later shard");
            };
            let alters_second = shard == 0 && places.contains(&(done.len(), SECOND_TILE));
            if alters_second || places.contains(&(done.len(), shard)) {
                let mut altered: TileResult = decode(&result).expect("a tile");
                let blob = altered.next_diagonal.as_mut().filter(|_| alters_second).unwrap_or(&mut altered.blob);
                let honest = std::mem::replace(blob, blobs.keep(&alter(blobs.get(blob).expect("the tile exists"))));
                is_altered |= *blob != honest;
                result = encode(&altered);
                if Blas.check_blobs(spec, &plan.body, shard, &result, blobs) != Ok(0) {
                    return Outcome::TileRejected;
                }
            }
            accumulator.fold(shard, &result);
        }
        done.push((plan, accumulator));
    }
}

type Change<'a> = &'a dyn Fn(&mut [f64]);

fn run_changed<T: Real>(spec: &Value, place: (usize, u32), blobs: &MemoryBlobs, change: Change<'_>) -> Outcome {
    run(spec, &[place], blobs, &|raw| {
        let mut tile: Vec<f64> = numbers::<T>(&raw).into_iter().map(T::into).collect();
        change(&mut tile);
        bytes(&tile.into_iter().map(T::from_f64).collect::<Vec<T>>())
    })
}

/// Asserts that a tile with `cols` columns is rejected on arrival, whether all or a few of its entries are wrong.
fn assert_errors_are_detected<T: Real>(spec: &Value, place: (usize, u32), cols: usize, blobs: &MemoryBlobs) {
    let outcome = |change: Change<'_>| run_changed::<T>(spec, place, blobs, change);
    assert_eq!(outcome(&|_| {}), Outcome::Succeeded, "{spec}");
    assert_eq!(run(spec, &[place], blobs, &|raw| raw[1..].to_vec()), Outcome::TileRejected, "wrong length");
    let everywhere: [Change<'_>; 2] = [&|t| t.fill(0.0), &|t| t.iter_mut().for_each(|x| *x += *x * T::DTYPE.epsilon())];
    for (at, change) in everywhere.into_iter().enumerate() {
        assert_eq!(outcome(change), Outcome::TileRejected, "change {at} at {place:?} of {spec}");
    }
    let error = 10.0 * T::DTYPE.epsilon().sqrt();
    let row = 3 * cols;
    let locally: [Change<'_>; 6] = [
        &|t| t[row + 1] += error,
        &|t| (t[row], t[row + 2]) = (t[row] + error, t[row + 2] - error),
        &|t| t.swap(row, row + cols),
        &|t| t[row + 1] = f64::NAN,
        &|t| t[row + 1] = f64::INFINITY,
        &|t| t[row + 3] = T::DTYPE.max_finite(),
    ];
    for (at, change) in locally.into_iter().enumerate() {
        assert_eq!(outcome(change), Outcome::TileRejected, "change {at} at {place:?} of {spec}");
    }
}

fn wrong_tiles_are_detected<T: Real>() {
    let rng = &mut SplitMix64(11);
    let blobs = &MemoryBlobs::default();
    let mut random = |shape: &[u64]| npy(blobs, shape, &rng.matrix::<T>(shape.iter().product::<u64>() as usize));
    let gemm = json!({"alpha": 1.25, "beta": -0.5, "A": random(&[40, 64]), "B": random(&[64, 33]), "C": random(&[40, 33]),
        "tile": [20, 20]});
    assert_errors_are_detected::<T>(&gemm, (0, 3), 13, blobs);
    let syrk = json!({"op": "syrk", "A": random(&[30, 9]), "tile": [16, 16]});
    assert_errors_are_detected::<T>(&syrk, (0, 1), 16, blobs);
    let gemv = json!({"op": "gemv", "A": random(&[90, 20]), "B": random(&[20])});
    assert_errors_are_detected::<T>(&gemv, (0, 0), 1, blobs);
    let batch = json!({"op": "gemm_batched", "A": random(&[16, 6, 7]), "B": random(&[16, 7, 5])});
    assert_errors_are_detected::<T>(&batch, (0, 0), 5, blobs);
    let factor = json!({"op": "cholesky", "A": npy(blobs, &[24, 24], &definite::<T>(rng, 24)), "tile": [8, 8]});
    for place in [(0, 0), (1, 1), (2, 0)] {
        assert_errors_are_detected::<T>(&factor, place, 8, blobs);
    }
    // The first shard of a later stage also returns the next diagonal tile.
    let last_diagonal = (2, SECOND_TILE);
    assert_errors_are_detected::<T>(&factor, last_diagonal, 8, blobs);
    // Negate the last diagonal entry of the factor L, the only nonzero entry of its column. L·Lᵀ is unchanged, so this
    // tests that the sign of the diagonal is checked too.
    let negate = |tile: &mut [f64]| tile[63] = -tile[63];
    assert_eq!(run_changed::<T>(&factor, last_diagonal, blobs, &negate), Outcome::TileRejected);
    assert_eq!(run_changed::<T>(&factor, last_diagonal, blobs, &|tile| tile[1] = -0.0), Outcome::TileRejected);
}

#[test]
fn wrong_tiles_never_reach_the_client() {
    wrong_tiles_are_detected::<f64>();
    wrong_tiles_are_detected::<f32>();
}

#[test]
fn a_row_with_nan_does_not_hide_errors_in_other_rows() {
    let rng = &mut SplitMix64(13);
    let blobs = &MemoryBlobs::default();
    let mut a = rng.matrix::<f64>(20 * 12);
    a[5 * 12 + 2] = f64::NAN;
    let spec = json!({"A": npy(blobs, &[20, 12], &a), "B": npy(blobs, &[12, 16], &rng.matrix::<f64>(12 * 16))});
    assert_errors_are_detected::<f64>(&spec, (0, 0), 16, blobs);
}

#[test]
fn a_column_with_nan_does_not_hide_errors_in_other_columns() {
    let rng = &mut SplitMix64(14);
    let blobs = &MemoryBlobs::default();
    let a = npy(blobs, &[20, 12], &rng.matrix::<f64>(20 * 12));
    let mut b = rng.matrix::<f64>(12 * 16);
    b[5 * 16 + 7] = f64::NAN;
    b[9] = f64::INFINITY;
    let flipped = npy(blobs, &[16, 12], &super::transposed(12, 16, &b));
    for spec in [json!({"A": a, "B": npy(blobs, &[12, 16], &b)}), json!({"A": a, "B": flipped, "transB": true})] {
        assert_errors_are_detected::<f64>(&spec, (0, 0), 16, blobs);
    }
}

#[test]
fn a_huge_entry_does_not_hide_errors_elsewhere() {
    let rng = &mut SplitMix64(17);
    let blobs = &MemoryBlobs::default();
    for huge in [1e20, -1e200, f64::MAX] {
        let mut random = |rows: usize, cols: usize, is_huge| {
            let mut entries = rng.matrix::<f64>(rows * cols);
            entries[3 * cols + 7] = if is_huge { huge } else { 1.0 };
            npy(blobs, &[rows as u64, cols as u64], &entries)
        };
        for is_in_b in [true, false] {
            let spec = json!({"A": random(20, 12, false), "B": random(12, 16, is_in_b), "C": random(20, 16, !is_in_b), "beta": 1});
            assert_eq!(run_changed::<f64>(&spec, (0, 0), blobs, &|_| {}), Outcome::Succeeded, "{huge}");
            for col in [0, 5, 10, 15] {
                assert_eq!(
                    run_changed::<f64>(&spec, (0, 0), blobs, &|tile| tile[3 * 16 + col] += 1e-6),
                    Outcome::TileRejected,
                    "{huge}"
                );
            }
        }
    }
    let mut a = definite::<f64>(rng, 24);
    (0..24).flat_map(|at| [5 * 24 + at, at * 24 + 5]).for_each(|at| a[at] *= 1e20);
    assert_errors_are_detected::<f64>(
        &json!({"op": "cholesky", "A": npy(blobs, &[24, 24], &a), "tile": [8, 8]}),
        (1, 1),
        8,
        blobs,
    );
}

#[test]
fn wrong_tiles_of_a_large_product_are_traced() {
    let rng = &mut SplitMix64(15);
    let blobs = &MemoryBlobs::default();
    let mut random = |shape: &[u64]| npy(blobs, shape, &rng.matrix::<f64>(shape.iter().product::<u64>() as usize));
    // Flip the sign of one entry below the diagonal of a tile with five columns.
    let negate = |mut raw: Vec<u8>| {
        raw[5 * 8 + 7] ^= 0x80;
        raw
    };
    for spec in [
        json!({"A": random(&[45, 3]), "B": random(&[3, 40]), "tile": [5, 5]}),
        json!({"op": "syrk", "A": random(&[55, 3]), "tile": [5, 5]}),
        json!({"op": "gemm_batched", "A": random(&[17, 10, 3]), "B": random(&[17, 3, 10]), "tile": [5, 5]}),
    ] {
        // The sampling check on arrival may reject the wrong tile, so look for a tile that it misses.
        let outcome = |shard: &u32| run(&spec, &[(0, 7), (0, *shard)], blobs, &negate);
        let missed = (40..64).find(|shard| outcome(shard) != Outcome::TileRejected).expect("few tiles are sampled");
        assert_eq!(outcome(&missed), Outcome::Traced, "{spec}");
    }
}

/// Runs a product and a factorization of data that is hard on error bounds.
fn honest<T: Real>(rng: &mut SplitMix64) {
    let blobs = &MemoryBlobs::default();
    let mut side = |most: u64| 1 + rng.next() % most;
    let m = side(12);
    let k = side(100);
    let n = side(12);
    let kind = side(5);
    let exponent_max = T::DTYPE.max_finite().log2();
    let mut data = |shape: [u64; 2]| {
        let scale = (rng.signed::<f64>() * exponent_max).exp2();
        let mut one = |_| match kind {
            1 => rng.signed::<f64>(),
            2 => rng.signed::<f64>().abs(),
            3 => 0.1,
            // The last two cases make products underflow or overflow. One applies an extreme scale to the whole matrix,
            // and the other a different one to each entry.
            4 => rng.signed::<f64>() * scale,
            _ => rng.signed::<f64>() * (rng.signed::<f64>() * exponent_max * 0.6 - exponent_max * 0.2).exp2(),
        };
        npy(blobs, &shape, &(0..shape[0] * shape[1]).map(|at| T::from_f64(one(at))).collect::<Vec<T>>())
    };
    let a = data([m, k]);
    let b = data([k, n]);
    let c = data([m, n]);
    let mut scalar = || [0.0, 1.0, 0.3, -0.9, 1e-300, 1e30][rng.next() as usize % 6];
    let product = json!({"alpha": scalar(), "beta": scalar(), "A": a, "B": b, "C": c,
        "waive": ["overflow", "underflow"]});

    // A Gaussian kernel, whose entries underflow away from the diagonal, with rows and columns of very different scale.
    let scales: Vec<f64> = (0..n).map(|_| (rng.signed::<f64>() * exponent_max * 0.49).exp2()).collect();
    let decay = (rng.signed::<f64>() * 3.0 + 3.0).exp2();
    let entry = |i: usize, j: usize| scales[i] * scales[j] * (-decay * i.abs_diff(j).pow(2) as f64).exp();
    let entries: Vec<T> = (0..n * n).map(|at| T::from_f64(entry((at / n) as usize, (at % n) as usize))).collect();
    let factor = json!({"op": "cholesky", "A": npy(blobs, &[n, n], &entries)});
    for spec in [product, factor] {
        assert_eq!(test_job(spec.clone(), blobs).job(None, false).map(drop), Ok(()), "data of kind {kind}: {spec}");
    }
}

#[test]
fn correct_outputs_are_never_rejected() {
    let count = if forge_test_support::is_full() { 5_000 } else { 100 };
    let rng = &mut SplitMix64(16);
    for _ in 0..count {
        honest::<f64>(rng);
        honest::<f32>(rng);
    }
}
