//! Jobs whose input files are on a volume give the result of the uploaded files, and notice any change.

use crate::blas::{SplitMix64, bytes, definite};
use crate::stages::{End, StagedJob};
use forge_adapters::npy::{Dtype, Header};
use forge_adapters::volumes::reference::Reference;
use forge_adapters::volumes::stage::Marked;
use forge_adapters::volumes::{BLAS, CLIMATE_PCA, OnVolumes};
use forge_conformance::{MemoryBlobs, TestJob};
use forge_contract::adapter::{Adapter, Fault, PlanHints, Reducer, Reliance};
use forge_event::{Digest, FailureCode};
use forge_kernels::host::{Host, Stop};
use forge_kernels::volumes::{self, Status, Volumes};
use serde_json::{Value, json};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// The files of the volume `data`, by path.
#[derive(Default)]
struct Volume(RefCell<BTreeMap<String, Vec<u8>>>);

impl Volumes for Volume {
    fn status(&self, file: &Reference) -> Result<Status, Fault> {
        let bytes = self.0.borrow().get(&file.path).map(Vec::len);
        let bytes = bytes.ok_or_else(|| Fault::new(FailureCode::VolumeFileUnreadable, "no such file"))? as u64;
        Ok(Status { bytes, version: Digest::default() })
    }

    fn read(&self, file: &Reference, first: u64, buffer: &mut [u8]) -> Result<bool, Fault> {
        let files = self.0.borrow();
        Ok(files[&file.path]
            .get(first as usize..first as usize + buffer.len())
            .map(|bytes| buffer.copy_from_slice(bytes))
            .is_some())
    }
}

impl Volume {
    /// Adds an array, and returns the reference to it.
    fn add(&self, path: &str, shape: &[u64], entries: &[f64]) -> String {
        self.0.borrow_mut().insert(path.into(), [Header::c_order(Dtype::F64, shape).encode(), bytes(entries)].concat());
        format!("volume:data/{path}")
    }

    fn random(&self, path: &str, shape: &[u64]) -> String {
        self.add(path, shape, &SplitMix64(path.len() as u64).matrix(shape.iter().product::<u64>() as usize))
    }

    /// Runs a shard as an agent with this volume does.
    fn run(&self, adapter: &OnVolumes, payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
        let kernel = if adapter.kind() == "blas" { forge_kernels::blas::run } else { crate::climate_pca::run };
        match Marked::decode(payload) {
            Some(Marked { work, .. }) => volumes::run(work, self, host, &kernel),
            None => kernel(payload, host),
        }
    }

    /// Returns the spec with every file uploaded to `blobs`.
    fn uploaded(&self, spec: &Value, blobs: &MemoryBlobs) -> Value {
        let mut text = spec.to_string();
        for (path, file) in self.0.borrow().iter() {
            text = text.replace(&format!("\"volume:data/{path}\""), &format!("\"{}\"", blobs.keep(file)));
        }
        serde_json::from_str(&text).expect("JSON")
    }
}

#[test]
fn the_result_is_that_of_the_uploaded_files() {
    let volume = &Volume::default();
    let wide = volume.random("wide", &[70, 300]);
    let tall = volume.random("a/tall", &[300, 90]);
    let mut with_nan = SplitMix64(1).matrix::<f64>(70 * 90);
    with_nan[100] = f64::NAN;
    let definite = volume.add("definite", &[90, 90], &definite(&mut SplitMix64(2), 90));
    let members = Vec::from_iter(
        (0..40).map(|member| volume.add(&format!("m{member}"), &[3, 900], &SplitMix64(member).matrix(2700))),
    );
    let jobs = [
        (&BLAS, json!({"A": wide, "B": tall, "tile": [40, 40]})),
        (&BLAS, json!({"A": wide, "B": tall, "C": volume.add("nan", &[70, 90], &with_nan)})),
        (&BLAS, json!({"op": "syrk", "transA": true, "A": volume.random("long", &[600_000, 4])})),
        (&BLAS, json!({"op": "gemv", "A": volume.random("tiny", &[2, 3]), "B": volume.random("vector", &[3])})),
        (&BLAS, json!({"op": "cholesky", "A": definite, "tile": [32, 32]})),
        (&CLIMATE_PCA, json!({"members": members, "modes": 3, "area": volume.add("area", &[900], &[2.0; 900])})),
        (&CLIMATE_PCA, json!({"members": [tall], "outputs": ["eofs", "reconstruction"]})),
    ];
    for (adapter, spec) in jobs {
        let run = |payload: &[u8], host: &mut dyn Host| volume.run(adapter, payload, host);
        // The first store never has the files, so the hub cannot have read them.
        let [hub, other_hub] = &[(); 2].map(|()| MemoryBlobs::default());
        let found =
            TestJob { adapter, spec: spec.clone(), groupings: vec![None], blobs: hub, run: &run }.job(None, false);
        let uploaded = TestJob {
            adapter,
            spec: volume.uploaded(&spec, other_hub),
            groupings: vec![None],
            blobs: other_hub,
            run: &run,
        };
        let text = |document| String::from_utf8(document).expect("UTF-8");
        assert_eq!(found.map(text), Ok(text(uploaded.job(None, false).expect("the job succeeds"))), "{spec}");
    }
}

#[test]
fn the_plans_record_each_file_by_the_digest_of_its_upload() {
    let volume = &Volume::default();
    // With their headers, these have one block, exactly one, just over one, exactly four and many.
    for rows in [1, 2032, 2033, 8176, 50_000] {
        let spec = json!({"op": "syrk", "transA": true, "A": volume.random("a", &[rows, 1])});
        let run = |payload: &[u8], host: &mut dyn Host| volume.run(&BLAS, payload, host);
        let job =
            StagedJob { adapter: &BLAS, spec, hints: PlanHints::default(), blobs: &MemoryBlobs::default(), run: &run };
        let mut plans = Vec::new();
        job.run(&mut |computed| plans.push(computed.plan.to_vec())).document();
        let spec = BLAS.check_spec(&job.spec, None).expect("valid spec").spec;
        let metadata = BLAS.metadata(&spec, &Vec::from_iter(plans.iter().map(Vec::as_slice)));
        assert_eq!(metadata["volume_files"], json!({"volume:data/a": Digest::of(&volume.0.borrow()["a"])}), "{rows}");
        assert_eq!([0, 1].map(|stage| BLAS.reliance(&spec, &plans[stage])), [Reliance::Observed; 2]);
    }
}

#[test]
fn a_file_that_changes_fails_the_job() {
    let changes: [fn(&mut Vec<u8>); 4] =
        [|file| file[200] ^= 1, |file| file[100_000] ^= 1, |file| file.push(0), |file| file.truncate(50_000)];
    for (index, change) in changes.into_iter().enumerate() {
        // A change beyond the first block does no harm before the file is hashed.
        for stage in usize::from(index == 1)..3 {
            let volume = &Volume::default();
            let spec = json!({"op": "syrk", "A": volume.random("a", &[100, 200])});
            let run = |payload: &[u8], host: &mut dyn Host| volume.run(&BLAS, payload, host);
            let job = StagedJob {
                adapter: &BLAS,
                spec,
                hints: PlanHints::default(),
                blobs: &MemoryBlobs::default(),
                run: &run,
            };
            let end = job.run(&mut |computed| {
                if (computed.stage, computed.shard) == (stage, 0) {
                    change(volume.0.borrow_mut().get_mut("a").expect("the file exists"));
                }
            });
            let is_changed =
                matches!(&end, End::Failed(FailureCode::VolumeFileChanged, detail) if detail.contains("volume:data/a"));
            assert!(is_changed, "change {index} after stage {stage}: {end:?}");
        }
    }
}

#[test]
fn unsuitable_files_fail_before_they_are_hashed() {
    let volume = &Volume::default();
    volume.0.borrow_mut().insert("key".into(), b"-----BEGIN OPENSSH PRIVATE KEY-----".into());
    let a = volume.random("a", &[3, 4]);
    for (b, expected) in [(&*a, FailureCode::ShapeMismatch), ("volume:data/key", FailureCode::VolumeFileUnreadable)] {
        let run = |payload: &[u8], host: &mut dyn Host| volume.run(&BLAS, payload, host);
        let blobs = &MemoryBlobs::default();
        let job =
            StagedJob { adapter: &BLAS, spec: json!({"A": a, "B": b}), hints: PlanHints::default(), blobs, run: &run };
        let end = job.run(&mut |computed| assert_eq!(computed.stage, 0));
        assert!(matches!(end, End::Failed(code, _) if code == expected), "{end:?}");
        let has_key =
            |blob: &Digest| blobs.get(blob).is_some_and(|bytes| bytes.windows(7).any(|word| word == b"OPENSSH"));
        assert!(!blobs.digests().iter().any(has_key));
    }
}

#[test]
fn references_are_normalized_and_cannot_leave_their_volume() {
    let spec = json!({"A": "volume:data//x/./a \"1\".npy", "B": "volume:other/b.npy"});
    let checked = BLAS.check_spec(&spec, None).expect("valid spec");
    let canonical: Value = serde_json::from_slice(&checked.spec).expect("JSON");
    assert_eq!((&canonical["A"], &checked.inputs[..]), (&json!("volume:data/x/a \"1\".npy"), &[][..]));
    assert_eq!(BLAS.volumes(&checked.spec), ["data", "other"]);
    assert_eq!(BLAS.check_spec(&canonical, None), Ok(checked));
    for text in [
        "volume:data/../a",
        "volume:data/x/..",
        "volume:data",
        "volume:data/",
        "volume:/a",
        "volume:d:rw/a",
        "volume:d/a\0",
    ] {
        let faults = CLIMATE_PCA.check_spec(&json!({"members": ["volume:data/a", text]}), None).expect_err(text);
        assert_eq!(
            Vec::from_iter(faults.iter().map(|fault| (&*fault.pointer, fault.code))),
            [("/spec/members/1", FailureCode::UnsafePath)]
        );
    }
}
