//! A result with other bytes than an honest one either fails `check_stored` or has another product.

use forge_conformance::MemoryBlobs;
use forge_contract::adapter::{Adapter, TaskAdapter};
use forge_event::Digest;
use forge_tasks::command::verify::CHECK_INCOMPLETE;
use forge_tasks::command::{
    CallHasher, CallSums, Command, EarlierCalls, EntryKind, Log, Outputs, Slice, TaskResult, TaskValue, TreeEntry,
    check_stored,
};
use forge_tasks::python::Python;
use forge_tasks::python::record::{self, Status};
use serde_json::json;

const TASK: u32 = 7;

fn packed(blobs: &MemoryBlobs, contents: &[u8]) -> Slice {
    Slice { digest: blobs.keep(&[b"<", contents, b">"].concat()), offset: 1, bytes: contents.len() as u64 }
}

fn product(result: &TaskResult) -> Digest {
    let spec = Command.check_spec(&json!({"argv": ["true"]}), None).expect("a valid spec").spec;
    let policy = Command.policy(&spec).tasks.expect("a command has tasks");
    Command.product(&policy, TASK, &result.encode().into()).digest
}

fn valued(value: TaskValue) -> TaskResult {
    TaskResult { value: Some(value), ..TaskResult::default() }
}

#[test]
fn last_file_of_an_inline_or_stored_tree_is_hashed() {
    let blobs = MemoryBlobs::default();
    for count in [1, Outputs::INLINE_MAX + 1] {
        for last in [b"right", b"wrong"] {
            let entries = (1..=count).map(|number| {
                let stored = packed(&blobs, if number == count { last } else { b"right" });
                let kind = EntryKind::File { digest: Digest::of(b"right"), is_executable: false, stored };
                TreeEntry { path: format!("{number:02}"), kind, mtime_ns: None }
            });
            let (outputs, tree) = Outputs::of(entries.collect());
            blobs.keep(&tree.unwrap_or_default());
            let result = TaskResult { outputs, ..TaskResult::default() };
            assert_eq!(check_stored(TASK, &result, &blobs), Ok(last == b"right"), "{count} files");
        }
    }
}

#[test]
fn truncation_hides_no_wrong_stdout() {
    let blobs = MemoryBlobs::default();
    let printed = |kept: &[u8], omitted_bytes, claimed: Option<&[u8]>| TaskResult {
        stdout: Some(Log { kept: packed(&blobs, kept), omitted_at: 0, omitted_bytes, digest: Digest::of(b"right") }),
        kept_stdout: claimed.map(Digest::of),
        ..TaskResult::default()
    };
    let passes = |result: &TaskResult| check_stored(TASK, result, &blobs).expect("the blobs exist");
    for honest in [printed(b"right", 0, None), printed(b"ght", 2, Some(b"ght"))] {
        assert!(passes(&honest));
        for forged in [
            printed(b"wrong", 0, None),
            printed(b"", 0, None),
            printed(b"ong", 2, None),
            printed(b"ong", 2, Some(b"ght")),
            printed(b"ong", 2, Some(b"ong")),
        ] {
            assert!(!passes(&forged) || product(&forged) != product(&honest), "{forged:?}");
        }
    }
}

#[test]
fn stored_value_is_the_claimed_pickle_and_at_most_a_note() {
    let blobs = MemoryBlobs::default();
    let pickle = vec![1; (1 << 20) + 1];
    let sums = CallSums { last: CallHasher::new(TASK).update(&pickle).finish(), ..CallSums::default() };
    let stored = |records: &[&[u8]]| valued(TaskValue::Stored(packed(&blobs, &records.concat()), sums));
    let passes = |records: &[&[u8]]| check_stored(TASK, &stored(records), &blobs).expect("the blob exists");
    let right = record::encode(Status::Returned, &pickle);
    let note = record::encode(Status::Discarded, b"[]");
    assert!(passes(&[&right]));
    assert!(!passes(&[&right, &note]));
    assert!(!passes(&[&note, &right]));
    assert!(!passes(&[&right[..20]]));
    assert!(!passes(&[&record::encode(Status::Returned, b"wrong")]));
    assert!(!passes(&[&record::encode(Status::Raised, &pickle)]));
    assert_eq!(product(&stored(&[&right, &note])), product(&valued(TaskValue::Inline(right))));
}

#[test]
fn batch_and_its_parts_pass_but_not_as_a_single_call() {
    let blobs = MemoryBlobs::default();
    let hash = |task| CallHasher::new(task).update(b"N.").finish();
    let sums = CallSums { earlier: hash(TASK) + hash(TASK + 1), last: hash(TASK + 2) };
    let single = valued(TaskValue::Stored(packed(&blobs, &record::encode(Status::Returned, b"N.").repeat(3)), sums));
    let same_sum = CallSums { last: sums.earlier + sums.last, ..CallSums::default() };
    assert_ne!(product(&single), product(&valued(TaskValue::Stored(Slice::default(), same_sum))));
    let earlier = Some(EarlierCalls { count: 2, duration_ms: 0, value_bytes: 22 });
    let batch = TaskResult { earlier, duration_ms: 1000, ..single.clone() };
    let parts = Python.outcomes(&batch.encode().into());
    let part = |index: usize| TaskResult::decode(&parts[index].result).expect("a result");
    for (first, result) in [(TASK, batch), (TASK, part(0)), (TASK + 2, part(1))] {
        assert_eq!(check_stored(first, &result, &blobs), Ok(true));
        assert_eq!(check_stored(first + 1, &result, &blobs), Ok(false));
    }

    let items = json!({"base64": "AQAAAAAAAAAAAAAAAAAAAAUAAAAAAAAASS0zCi4="});
    let spec = json!({"python": "3.12", "function": {"base64": "Y2J1aWx0aW5zCmFicwou"}, "items": items});
    let spec = Python.check_spec(&spec, None).expect("a valid spec").spec;
    let plan = Python.plan_with_files(&spec, Vec::new(), &blobs).expect("a plan");
    assert_eq!(Python.check_result(&spec, &plan.body, 0, &single.encode()), CHECK_INCOMPLETE);
}
