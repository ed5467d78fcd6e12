//! A wrong result of any step is rejected on arrival, or makes the final check suspect its shard.

use super::files::{field, masked, npy};
use super::{spec_of, staged};
use crate::stages::{End, StagedJob};
use forge_adapters::climate_pca::ClimatePca;
use forge_adapters::climate_pca::stage::{ShardResult, Stage, Step};
use forge_adapters::npy::bytes_of;
use forge_conformance::MemoryBlobs;
use forge_contract::adapter::{Reducer, Reliance};
use forge_event::FailureCode;
use serde_json::{Value, json};

fn spec(blobs: &MemoryBlobs, samples: u64, points: u64, modes: u64) -> Value {
    let values = masked(field(samples, points / 5, 5, 3), points / 5, 5, f64::NAN);
    spec_of(blobs, &[npy(&[samples, points / 5, 5], &values)], json!({"modes": modes, "outputs": ["reconstruction"]}))
}

/// Returns the bytes of a result's first blob.
fn blob_of(result: &[u8], blobs: &MemoryBlobs) -> Vec<u8> {
    blobs.get(&ShardResult::decode(result).expect("a result").0[0]).expect("the blob exists")
}

pub fn doubles(bytes: &[u8]) -> Vec<f64> {
    bytes.as_chunks().0.iter().copied().map(f64::from_le_bytes).collect()
}

/// Runs a job in which `change` alters the first blob of the shard with this number.
pub fn with_wrong_shard(job: &StagedJob<'_>, number: u32, change: &dyn Fn(Vec<u8>) -> Vec<u8>) -> End {
    job.run(&mut |computed| {
        if computed.number == number {
            let mut result = ShardResult::decode(computed.result).expect("a result");
            result.0[0] = job.blobs.keep(&change(blob_of(computed.result, job.blobs)));
            *computed.result = result.encode();
        }
    })
}

/// Returns the number, the step and the first blob of each shard after the description of the files.
pub fn shards(job: &StagedJob<'_>) -> Vec<(u32, Step, Vec<u8>)> {
    let mut shards = Vec::new();
    let end = job.run(&mut |computed| {
        if let Stage::Compute(_, step) = Stage::decode(computed.plan) {
            let is_sampled = matches!(step, Step::Gram | Step::Multiply(_) | Step::Reconstruct { .. });
            assert_eq!(
                ClimatePca.reliance(b"", computed.plan),
                if is_sampled { Reliance::Read } else { Reliance::Decisive }
            );
            shards.push((computed.number, step, blob_of(computed.result, job.blobs)));
        }
    });
    end.document();
    shards
}

pub fn is_caught(end: &End, number: u32) -> bool {
    match end {
        End::Traced(suspects) => suspects.contains(&number),
        // The hub then checks all results that the job has relied on.
        End::Failed(code, _) => {
            [FailureCode::AllMasked, FailureCode::NotConverged, FailureCode::RankDeficient, FailureCode::BlobUnreadable]
                .contains(code)
        }
        other => *other == End::Rejected,
    }
}

#[test]
fn every_step_detects_wrong_results() {
    for (samples, points, cells) in [(9, 30, Some(16)), (40, 20, Some(16)), (9, 30, None)] {
        let blobs = &MemoryBlobs::default();
        let job = staged(blobs, spec(blobs, samples, points, 2), cells);
        assert_eq!(with_wrong_shard(&job, 0, &|listing| listing[1..].to_vec()), End::Rejected);
        for (number, step, honest) in shards(&job) {
            let mut wrong = vec![[&honest[..], &[0; 8]].concat(), honest[8..].to_vec()];
            // The findings at the end of a blob are not doubles.
            let has_findings = matches!(step, Step::Survey | Step::Means { .. });
            let findings_bytes =
                if has_findings { 8 + u64::from_le_bytes(*honest.last_chunk().expect("a length")) } else { 0 };
            let (values, findings) = honest.split_at(honest.len() - findings_bytes as usize);
            let changes: [&dyn Fn(f64) -> f64; 2] =
                [&|x| x * (1.0 + 1e-7) + 1e-9, &|x| if x.is_nan() { x } else { 1e30 }];
            for change in changes {
                wrong.push([&bytes_of(&Vec::from_iter(doubles(values).into_iter().map(change))), findings].concat());
            }
            for (index, wrong) in wrong.into_iter().enumerate() {
                let end = with_wrong_shard(&job, number, &|_| wrong.clone());
                // Scaled eigenvectors of Y Yᵀ span the same EOFs.
                let is_harmless = index == 2 && matches!(step, Step::Solve { .. }) && samples < points;
                assert!(
                    is_caught(&end, number) || is_harmless,
                    "change {index} of {step:?}, {samples} samples: {end:?}"
                );
            }
        }
    }
}

#[test]
fn modes_must_be_the_leading_ones_and_in_order() {
    let blobs = &MemoryBlobs::default();
    let solution = |modes| {
        let job = staged(blobs, spec(blobs, 9, 30, modes), None);
        let (number, _, blob) = shards(&job).remove(0);
        (job, number, doubles(&blob))
    };
    let (_, _, all) = solution(8);
    let modes = Vec::from_iter(all[2 + 30..].chunks(2 + 9 + 30));
    let last = modes[modes.len() - 1];
    let cases = [
        (1, all[0], vec![modes[0]], true),
        (1, all[0], vec![last], false),
        (1, last[0], vec![last], false),
        (2, all[0], vec![modes[1], modes[1]], false),
        (2, all[0], vec![modes[1], modes[0]], false),
        (2, all[0], vec![modes[0]], false),
    ];
    for (index, (count, total, modes, is_valid)) in cases.into_iter().enumerate() {
        let (job, number, honest) = solution(count);
        let end =
            with_wrong_shard(&job, number, &|_| bytes_of(&[&[total], &honest[1..2 + 30], &modes.concat()].concat()));
        assert_eq!(matches!(end, End::Traced(_)), !is_valid, "case {index}: {end:?}");
    }
}

/// The other modes are true eigenvectors then, with no residual.
#[test]
fn a_term_that_hides_the_leading_mode_is_traced() {
    let blobs = &MemoryBlobs::default();
    let job = staged(blobs, spec(blobs, 9, 30, 2), Some(16));
    let shards = shards(&job);
    let find =
        |is_step: fn(&Step) -> bool| shards.iter().find(|(_, step, _)| is_step(step)).expect("the job has this step");
    let (number, ..) = find(|step| *step == Step::Gram);
    let (.., solution) = find(|step| matches!(step, Step::Finish { .. }));
    let pc = &doubles(solution)[2 + 30 + 2..][..9];
    let end = with_wrong_shard(&job, *number, &|term| {
        let hidden = (0..9).flat_map(|row| (0..=row).map(move |column| pc[row] * pc[column]));
        bytes_of(&Vec::from_iter(doubles(&term).into_iter().zip(hidden).map(|(entry, hidden)| entry - hidden)))
    });
    assert!(matches!(&end, End::Traced(suspects) if suspects.contains(number)), "{end:?}");
}
