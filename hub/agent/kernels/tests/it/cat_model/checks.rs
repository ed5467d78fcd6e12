//! Each kind of tampering with a result sets its own check bit.

use super::{EXPOSURE, Job, TRACKS, base_spec};
use forge_adapters::Registry;
use forge_adapters::cat_model::elt::{ROW_BYTES, Row, rows};
use forge_adapters::cat_model::formats::{Payload, ShardResult, Stage, Years, decode, encode};
use forge_adapters::cat_model::verify;
use forge_adapters::shard_size::EqualShards;
use forge_conformance::{MemoryBlobs, MemoryHost};
use forge_contract::adapter::{Adapters, JobProgress, PlanHints};
use forge_event::Digest;
use forge_kernels::cat_model as kernel;
use forge_kernels::host::Stop;

#[test]
fn a_wrong_row_is_flagged_by_its_bit() {
    let job = Job::new(TRACKS, EXPOSURE, base_spec());
    let adapter = Registry.newest("cat_model").expect("a built-in kind");
    let spec = adapter.check_spec(&job.spec, None).expect("valid spec").spec;
    let plan = adapter.plan(
        &JobProgress::new(&spec),
        PlanHints { shard_cells: Some(5), cpus: 1, ..PlanHints::default() },
        &job.blobs,
    );
    let plan = plan.expect("a plan").body;
    let known = adapter.metadata(&spec, &[&plan]);
    let cells = known["tracks"].as_u64().map(|tracks| tracks * 4);
    assert_eq!((known["cells"].as_u64(), known["shard_cells"].as_u64()), (cells, Some(5)), "{known:?}");
    let Some(Stage::Events(stage)) = decode(&plan) else { panic!("the first stage is the event loss table") };
    let result = kernel::run(&adapter.payload(&spec, &plan, 0), &mut MemoryHost::new(&job.blobs));
    let part: ShardResult = decode(&result.expect("an honest agent")).expect("a result");
    let honest = rows(&job.blobs.get(&part.blob).expect("its blob"));
    assert!(honest.iter().any(|row| row.loss > 0.0));
    let check = |rows: &[Row]| {
        let bytes: Vec<u8> = rows.iter().flat_map(Row::encode).collect();
        let result = encode(&ShardResult { cells: part.cells, blob: job.blobs.keep(&bytes) });
        adapter.check_blobs(&spec, &plan, 0, &result, &job.blobs).expect("the blob exists")
    };
    assert_eq!(check(&honest), 0);
    let hit = honest.iter().position(|row| row.loss > 0.0).expect("a row with a loss");
    let with = |change: &dyn Fn(&mut Row)| {
        let mut rows = honest.clone();
        change(&mut rows[hit]);
        check(&rows)
    };
    assert_ne!(with(&|row| row.member += 1) & verify::CELLS, 0);
    assert_ne!(with(&|row| row.loss = stage.parsed.exposure.total_value * 1.001) & verify::LOSS, 0);
    assert_ne!(with(&|row| row.loss = -0.0) & verify::LOSS, 0);
    assert_ne!(with(&|row| row.loss = f64::NAN) & verify::LOSS, 0);
    assert_ne!(with(&|row| row.max_wind = 250.0) & verify::WIND, 0);
    assert_ne!(with(&|row| row.max_wind = 17.0) & verify::HITS, 0);
    assert_ne!(with(&|row| row.points_hit = 0) & verify::HITS, 0);
    assert_ne!(with(&|row| row.points_hit = 10_000) & verify::HITS, 0);
    assert_ne!(with(&|row| row.ground_up = stage.parsed.exposure.total_value) & verify::DAMAGE, 0);
    assert_eq!(with(&|row| row.loss /= 2.0), verify::LOSS, "without terms, gross equals ground-up");
    let mut swapped = honest.clone();
    swapped.swap(0, 1);
    assert_eq!(check(&swapped), verify::CELLS);
    assert_eq!(check(&honest[1..]), verify::LENGTH);
    let few = encode(&ShardResult { cells: part.cells - 1, blob: part.blob });
    assert_eq!(adapter.check_result(&spec, &plan, 0, &few), verify::COUNT);
    assert_eq!(honest.len() * ROW_BYTES, job.blobs.get(&part.blob).expect("its blob").len());
}

#[test]
#[ignore = "runs the kernel once for each bit of its payload"]
fn corrupt_payload_never_panics() {
    let mut spec = base_spec();
    spec["years_simulated"] = serde_json::json!(3);
    spec["vulnerability"] = serde_json::json!({"kind": "table", "v": [0, 50, 80], "mdr": [0, 0.2, 1]});
    let job = Job::new(TRACKS, EXPOSURE, spec);
    let adapter = Registry.newest("cat_model").expect("a built-in kind");
    let spec = adapter.check_spec(&job.spec, None).expect("valid spec").spec;
    let plan = adapter.plan(
        &JobProgress::new(&spec),
        PlanHints { shard_cells: Some(1), cpus: 1, ..PlanHints::default() },
        &job.blobs,
    );
    let payload = adapter.payload(&spec, &plan.expect("a plan").body, 1);
    let events = job.blobs.keep([1.5f64, 2.0, 0.25, 2.5, 2.5, 0.5].map(f64::to_le_bytes).as_flattened());
    let years =
        encode(&Payload::Years { events, event_count: 2, seed: 1, stream: 2, lists_events: true, first: 3, count: 4 });
    let mut rejected = 0;
    for payload in [payload, years] {
        assert!(kernel::run(&payload, &mut MemoryHost::new(&job.blobs)).is_ok());
        for bit in 0..payload.len() * 8 {
            let mut damaged = payload.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            rejected += u32::from(kernel::run(&damaged, &mut MemoryHost::new(&job.blobs)).is_err());
        }
        for cut in 0..payload.len() {
            assert_eq!(kernel::run(&payload[..cut], &mut MemoryHost::new(&job.blobs)), Err(Stop::BadPayload));
        }
    }
    assert!(rejected > 500, "{rejected}");
}

#[test]
fn impossible_annual_loss_is_flagged() {
    let stage = Years {
        shards: EqualShards { cells: 3, cells_per_shard: 3 },
        events: Digest::default(),
        event_count: 2,
        rate: 0.5,
        year_ns: 1,
        loss_min: 1.5,
    };
    let plan = encode(&Stage::Years(stage));
    let blobs = MemoryBlobs::default();
    let adapter = Registry.newest("cat_model").expect("a built-in kind");
    let job = Job::new(TRACKS, EXPOSURE, base_spec());
    let spec = adapter.check_spec(&job.spec, None).expect("valid spec").spec;
    let check = |years: [f64; 3]| {
        let bytes: Vec<u8> = years.into_iter().flat_map(|year| [year; 2]).flat_map(f64::to_le_bytes).collect();
        let result = encode(&ShardResult { cells: 3, blob: blobs.keep(&bytes) });
        assert_eq!(adapter.check_result(&spec, &plan, 0, &result), 0);
        adapter.check_blobs(&spec, &plan, 0, &result, &blobs).expect("the blob exists")
    };
    assert_eq!(check([0.0, 1.5, 4.0]), 0);
    for bad in [-0.0, -1.5, 1.0, f64::NAN, f64::INFINITY] {
        assert_eq!(check([0.0, bad, 4.0]), verify::YEAR, "{bad}");
    }
}
