//! Golden encodings of one job's plans, payloads, results, accumulators and result document.

use super::bench;
use super::checks::stages;
use super::files::*;
use forge_adapters::climate_pca::ClimatePca;
use forge_adapters::climate_pca::ensemble::{Ensemble, Member, ValueRules};
use forge_adapters::climate_pca::gram::Basis;
use forge_adapters::climate_pca::stage::{Payload, PlanBody, Stage};
use forge_adapters::number::Number;
use forge_conformance::MemoryBlobs;
use forge_event::Digest;
use forge_event::digest::hex;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_projections::adapter::Adapter;
use serde_json::json;

#[test]
fn encodings_match_the_golden_file() {
    let blobs = MemoryBlobs::default();
    let halves = [1.0, 2.0, 4.5, 8.0, 2.5, 3.0, -1.0, 0.0, 7.0, 7.5, -2.0, 1.0];
    let member = blobs.keep(&npy(&[4, 3], &halves)).to_string();
    let spec = json!({"members": [member], "layout": "npy", "weights": "none", "modes": 2, "mask": "nan",
        "outputs": ["eofs", "pcs", "reconstruction"]});
    let checked = ClimatePca.check_spec(&spec, None).expect("valid spec").spec;
    let mut found = String::new();
    for (plan, results) in stages(&blobs, &checked, 2) {
        let mut accumulator = ClimatePca.new_accumulator(&checked, &plan.body);
        accumulator.fold(0, &results[0]);
        let payload = ClimatePca.payload(&checked, &plan.body, 0);
        for bytes in [&plan.body, &payload, &results[0], &accumulator.encode()] {
            found += &hex(bytes);
            found.push('\n');
        }
    }
    let document = bench(&blobs, spec, &[None]).job(Some(2), false).expect("the job succeeds");
    found += &String::from_utf8(document).expect("a document is UTF-8");
    found.push('\n');
    let golden = include_str!("../../golden/climate_pca.txt");
    assert_eq!(found, golden, "golden file mismatch; got:\n{found}");
}

#[test]
fn largest_plan_and_payload_fit_inline() {
    let member = Member {
        blob: Digest([255; 32]),
        samples: 1 << 32,
        first: 1 << 62,
        stride: 1 << 40,
        number: Number::BigF64,
        packing: Some((0.1, 0.1)),
        missing: vec![0.1; 4],
        fill_is_missing: true,
        rules: ValueRules { valid: Some((0.1, 0.1)), single_product: true, single_sum: true },
    };
    let ensemble = Ensemble { members: vec![member; 512], space: vec![1 << 26, 1 << 26, 1 << 26], center_member: true };
    let (centering, basis) = (Digest([255; 32]), Basis::Points);
    let most = u64::MAX;
    let (order, modes, block, edge) = (most, most, most, most);
    let stages = [
        Stage::Mean { block },
        Stage::Gram { centering, basis, order, edge },
        Stage::Eigen { centering, basis, order, modes, matrix: centering, trace: 0.1, eigenvalue_min: 0.1 },
        Stage::Project { centering, basis, order, modes, pairs: centering, block, reconstruct: true },
    ];
    for stage in stages {
        let body = PlanBody::new(ensemble.clone(), stage);
        assert!(body.encode().len() <= INLINE_BYTES_MAX);
        assert!(Payload { body, shard: u32::MAX }.encode().len() <= INLINE_BYTES_MAX);
    }
}
