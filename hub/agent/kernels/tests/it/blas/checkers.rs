//! With an independent agent, the checks that read whole operands run on agents, and find the same errors as the hub.

use super::{SplitMix64, bytes, npy, numbers};
use crate::stages::{End, StagedJob};
use forge_adapters::blas::Blas;
use forge_adapters::blas::payload::{Payload, TileResult};
use forge_conformance::MemoryBlobs;
use forge_contract::adapter::{Adapter, PlanHints, Reducer, Reliance};
use forge_spec::encoding::{decode, encode};
use serde_json::{Value, json};

/// Returns the job as it is planned if the hub reads no operands, or if it checks them itself.
fn job<'a>(spec: &Value, blobs: &'a MemoryBlobs, reads_volumes: bool) -> StagedJob<'a> {
    let hints = PlanHints { cpus: 8, reads_volumes, ..PlanHints::default() };
    StagedJob { adapter: &Blas, spec: spec.clone(), hints, blobs, run: &forge_kernels::blas::run }
}

fn specs(blobs: &MemoryBlobs) -> [Value; 6] {
    let rng = &mut SplitMix64(21);
    let definite = npy(blobs, &[24, 24], &super::definite::<f64>(rng, 24));
    let mut random = |shape: &[u64]| npy(blobs, shape, &rng.matrix::<f64>(shape.iter().product::<u64>() as usize));
    [
        json!({"alpha": 1.25, "beta": -0.5, "A": random(&[40, 64]), "B": random(&[64, 32]), "C": random(&[40, 32]), "tile": [20, 16]}),
        json!({"op": "syrk", "A": random(&[32, 9]), "tile": [16, 16]}),
        json!({"op": "gemv", "A": random(&[90, 20]), "B": random(&[20])}),
        json!({"op": "gemm_batched", "A": random(&[16, 6, 7]), "B": random(&[16, 7, 5])}),
        json!({"op": "cholesky", "A": definite, "tile": [8, 8]}),
        json!({"op": "syrk", "transA": true, "A": random(&[300_000, 4])}),
    ]
}

/// Returns whether a shard is one of the check stage.
fn is_check(plan: &[u8], shard: u32) -> bool {
    matches!(decode(&Blas.payload(b"", plan, shard)), Some(Payload::Check(_)))
}

#[test]
fn any_wrong_tile_is_traced_to_its_shard() {
    let blobs = &MemoryBlobs::default();
    let changes: [fn(&mut f64); 3] = [|entry| *entry += 1e-3, |entry| *entry = f64::NAN, |entry| *entry = f64::MAX];
    for spec in specs(blobs) {
        let mut computing = Vec::new();
        let document = job(&spec, blobs, true).run(&mut |computed| {
            if is_check(computed.plan, computed.shard) {
                assert_eq!(Blas.reliance(b"", computed.plan), Reliance::Decisive);
            } else {
                computing.push(computed.number);
            }
        });
        assert_eq!(document.document(), job(&spec, blobs, false).document(), "the hub's own check gives the same");
        for (wrong, change) in computing.into_iter().zip(changes.into_iter().cycle()) {
            let end = job(&spec, blobs, true).run(&mut |computed| {
                if computed.number == wrong {
                    let honest: TileResult = decode(computed.result).expect("a tile");
                    let mut entries = numbers::<f64>(&blobs.get(&honest.blob).expect("the tile exists"));
                    change(entries.last_mut().expect("a tile has entries"));
                    *computed.result = encode(&TileResult { blob: blobs.keep(&bytes(&entries)), ..honest });
                }
            });
            // A wrong tile of a factor can also make a later shard fail, after which the hub checks that shard's inputs.
            let is_caught = match &end {
                End::Traced(suspects) => suspects.contains(&wrong),
                End::Failed(code, _) => spec["op"] == "cholesky" && Blas.is_permanent(*code),
                other => *other == End::Rejected,
            };
            assert!(is_caught, "shard {wrong} of {spec}: {end:?}");
        }
    }
}

#[test]
fn a_checker_that_returns_other_values_is_a_suspect_too() {
    let blobs = &MemoryBlobs::default();
    let rng = &mut SplitMix64(22);
    let [spec, other] = [(); 2].map(|()| json!({"op": "syrk", "A": npy(blobs, &[32, 9], &rng.matrix::<f64>(32 * 9))}));
    let mut last = (0, Vec::new());
    job(&other, blobs, true).run(&mut |computed| last = (computed.number, computed.result.clone()));
    let end = job(&spec, blobs, true).run(&mut |computed| {
        if computed.number == last.0 {
            computed.result.clone_from(&last.1);
        }
    });
    assert!(matches!(&end, End::Traced(suspects) if suspects.contains(&last.0)), "{end:?}");
}

#[test]
fn slices_of_the_inner_dimension_have_the_bits_of_a_tile() {
    let blobs = &MemoryBlobs::default();
    let rng = &mut SplitMix64(23);
    let a = npy(blobs, &[300_001, 4], &rng.matrix::<f32>(4 * 300_001));
    let c = npy(blobs, &[4, 4], &[0.5; 16]);
    for spec in
        [json!({"op": "syrk", "transA": true, "A": a}), json!({"transA": true, "A": a, "B": a, "C": c, "alpha": 0.3})]
    {
        let mut slice_count = 0;
        let sliced = job(&spec, blobs, false).run(&mut |computed| {
            slice_count +=
                u32::from(matches!(decode(&Blas.payload(b"", computed.plan, computed.shard)), Some(Payload::Slice(_))));
        });
        let mut tiled = spec.clone();
        tiled["tile"] = json!([4, 4]);
        assert!(slice_count > 1, "{spec}");
        assert_eq!(sliced.document(), job(&tiled, blobs, false).document());
    }
}
