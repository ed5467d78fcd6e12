//! Golden encodings of one job's plans, payloads, results, accumulators and result document.

use super::files::{field, npy};
use super::staged;
use forge_adapters::climate_pca::ClimatePca;
use forge_adapters::climate_pca::blocks::{Blocks, SHARDS_MAX, Split};
use forge_adapters::climate_pca::map::{CELLS_MAX, Coordinates, Outline};
use forge_adapters::climate_pca::spec::MEMBERS_MAX;
use forge_adapters::climate_pca::stage::{Matrix, Payload, Size, Stage, Step};
use forge_adapters::volumes::hashes::Tables;
use forge_adapters::volumes::stage::{Hashed, Marked, Work};
use forge_conformance::MemoryBlobs;
use forge_contract::adapter::{Adapter, Reducer};
use forge_event::Digest;
use forge_event::digest::hex;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_spec::encoding::encode;
use forge_spec::results::report::Content;
use serde_json::{Value, json};

#[test]
fn encodings_match_the_golden_file() {
    let blobs = MemoryBlobs::default();
    let halves = [1.0, 2.0, 4.5, 8.0, 2.5, 3.0, -1.0, 0.0, 7.0, 7.5, -2.0, 1.0];
    let member = blobs.keep(&npy(&[4, 3], &halves)).to_string();
    let spec = json!({"members": [member], "layout": "npy", "weights": "none", "modes": 2, "mask": "nan",
        "outputs": ["eofs", "pcs", "netcdf", "reconstruction"]});
    let checked = ClimatePca.check_spec(&spec, None).expect("valid spec").spec;
    let mut found = String::new();
    let end = staged(&blobs, spec, Some(2)).run(&mut |computed| {
        if computed.shard > 0 {
            return;
        }
        let mut accumulator = ClimatePca.new_accumulator(&checked, computed.plan);
        accumulator.fold(0, computed.result);
        for bytes in
            [computed.plan, &ClimatePca.payload(&checked, computed.plan, 0), computed.result, &accumulator.encode()]
        {
            found += &hex(bytes);
            found.push('\n');
        }
    });
    found += &end.document().to_string();
    found.push('\n');
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/climate_pca.txt");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path, &found).expect("the golden file is writable");
    }
    let golden = std::fs::read_to_string(path).expect("the golden file exists");
    assert_eq!(found, golden, "golden file mismatch; got:\n{found}");
}

#[test]
fn largest_plan_and_payload_fit_inline() {
    let blob = Digest([255; 32]);
    let most = u64::MAX;
    let matrix = Matrix {
        size: Size { samples: most, points: most, groups: most, trends: most, modes: most },
        blocks: Blocks { split: Split::Points, lines: most, order: most, block_lines: most, line_read_ns: most },
        shard_lines: most,
        design: blob,
        file_count: most,
        value_bytes: most,
        reader_bytes: most,
        means: vec![blob; SHARDS_MAX as usize],
        mean_points: most,
    };
    let axis = Coordinates::new(0, &[0.0; CELLS_MAX]);
    let outline = Outline { shape: vec![most; 3], latitudes: axis.clone(), longitudes: axis };
    let step = Step::Finish { eigenvectors: blob, modes: most, parts: vec![blob; SHARDS_MAX as usize], outline };
    let payload = encode(&Payload { stage: Stage::Compute(Box::new(matrix), step), shard: u32::MAX });
    let files = Hashed {
        listing: blob,
        digests: vec![blob; MEMBERS_MAX + 1],
        tables: Tables { blobs: vec![blob; 64], length: most },
    };
    assert!(Marked { project_name: blob, work: Work::Compute { files, payload } }.encode().len() <= INLINE_BYTES_MAX);
}

/// Never regenerate this file. It has the spec, the plans and the document of a job that release 0.1 ran.
#[test]
fn a_job_of_release_0_1_keeps_its_metadata_and_its_maps() {
    let lines: Vec<&str> = include_str!("../../golden/climate_pca-0.1.txt").lines().collect();
    let [spec, plans @ .., document] = &lines[..] else { panic!("the file is incomplete") };
    let byte = |digits: &[u8]| u8::from_str_radix(str::from_utf8(digits).expect("ASCII"), 16).expect("hexadecimal");
    let plans: Vec<Vec<u8>> = plans.iter().map(|plan| plan.as_bytes().chunks(2).map(byte).collect()).collect();
    let metadata = ClimatePca.metadata(spec.as_bytes(), &Vec::from_iter(plans.iter().map(Vec::as_slice)));
    assert_eq!((&metadata["samples"], &metadata["grid"]["shape"]), (&json!(4), &json!([3])));
    let format = forge_adapters::result_format("climate_pca").expect("a built-in kind");
    let report = (format.report)(document.as_bytes(), &Value::Null, &metadata).expect("the document is readable");
    assert!(matches!(report.sections[0].content, Content::Heatmaps(_)), "{report:?}");
}

#[test]
fn plans_and_results_do_not_grow_with_the_field() {
    let logged_bytes = |samples: u64, points: u64| -> usize {
        let blobs = MemoryBlobs::default();
        let member = blobs.keep(&npy(&[samples, points], &field(samples, 1, points, 1))).to_string();
        let spec = json!({"members": [member], "modes": 1, "detrend": true, "outputs": ["netcdf", "reconstruction"]});
        let mut largest = 0;
        let job = staged(&blobs, spec, Some(1 << 30));
        job.run(&mut |computed| largest = largest.max(computed.plan.len() + computed.result.len())).document();
        largest
    };
    let small = logged_bytes(4, 4);
    for large in [logged_bytes(20_000, 4), logged_bytes(4, 20_000)] {
        // Only the numbers that give the sizes get longer.
        assert!(large <= small + 32, "{small} bytes became {large}");
    }
}
