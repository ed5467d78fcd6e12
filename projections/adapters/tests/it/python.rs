//! A Python job from its spec to the calls of each task, and the checks on what an agent sends back.

use forge_conformance::MemoryBlobs;
use forge_contract::adapter::{Adapter, JobProgress, Plan, PlanHints, TaskAdapter, TaskVerdict};
use forge_event::DurationMs;
use forge_tasks::command::verify::{CHECK_INCOMPLETE, CHECK_SIZE, CHECK_SLICE, CHECK_UNDECLARED};
use forge_tasks::command::{
    EarlierCalls, INLINE_VALUE_BYTES_MAX, Outcome, Outputs, Slice, TaskResult, TaskValue, TreeEntry,
};
use forge_tasks::python::record::{self, Status};
use forge_tasks::python::{Call, Payload, Python};
use serde_json::{Value, json};

struct Job {
    spec: Vec<u8>,
    plan: Plan,
    blobs: MemoryBlobs,
}

impl Job {
    /// Plans a job with more `settings`. Each item's pickle is its number in decimal.
    fn plan(count: u64, settings: &Value) -> Job {
        let mut index = vec![count, 0];
        let mut pickles = String::new();
        for item in 0..count {
            pickles += &item.to_string();
            index.push(pickles.len() as u64);
        }
        let items: Vec<u8> = index.into_iter().flat_map(u64::to_le_bytes).chain(pickles.into_bytes()).collect();
        let blobs = MemoryBlobs::default();
        let mut spec = settings.clone();
        spec["python"] = "3.10".into();
        spec["function"] = json!({"base64": "Ti4="});
        spec["items"] = json!(blobs.keep(&items));
        let spec = Python.check_spec(&spec, None).expect("a valid spec").spec;
        assert_eq!(Python.check_inputs(&spec, &blobs), Ok(()));
        let plan = Python.plan(&JobProgress::new(&spec), PlanHints::default(), &blobs).expect("valid inputs");
        Job { spec, plan, blobs }
    }

    fn payload(&self, task: u32) -> Payload {
        Payload::decode(&Python.payload(&self.spec, &self.plan.body, task)).expect("a payload")
    }

    /// Returns the number and the pickle of each call, as an agent finds them.
    fn calls(&self, task: u32) -> Vec<(u32, String)> {
        let payload = self.payload(task);
        let spec = payload.load_spec(&self.blobs).expect("a spec");
        let read = |Call { item, pickle }| {
            let mut bytes = vec![0; (pickle.end - pickle.start) as usize];
            spec.items.read(pickle.start, &mut bytes, &self.blobs).expect("a readable pickle");
            (item, String::from_utf8(bytes).expect("digits"))
        };
        payload.calls(&spec, spec.batch_size, &self.blobs).expect("a task of the job").into_iter().map(read).collect()
    }

    fn check(&self, result: &TaskResult) -> u32 {
        let bytes = result.encode();
        match Python.check_result(&self.spec, &self.plan.body, 0, &bytes) {
            0 => Python.check_blobs(&self.spec, &self.plan.body, 0, &bytes, &self.blobs).expect("blobs"),
            bits => bits,
        }
    }
}

#[test]
fn batches_cover_every_item_once_and_in_order() {
    for (count, batch_size) in [(1u32, 1), (12, 4), (13, 4), (3, 1000)] {
        let job = Job::plan(count.into(), &json!({"batch_size": batch_size}));
        assert_eq!(job.plan.shard_count, u64::from(count));
        let calls: Vec<_> = (0..count).step_by(batch_size).flat_map(|task| job.calls(task)).collect();
        assert_eq!(calls, (0..count).map(|item: u32| (item, item.to_string())).collect::<Vec<_>>());

        let beyond = job.payload(count);
        let fault =
            beyond.calls(&beyond.load_spec(&job.blobs).expect("a spec"), 1, &job.blobs).expect_err("no such task");
        assert_eq!(fault.code.name(), "bad_items");
    }
}

#[test]
fn spec_is_a_blob_only_in_a_large_job() {
    let small = Job::plan(100, &json!({}));
    let large = Job::plan(70_000, &json!({}));
    assert_eq!((small.payload(0).inline_spec.is_some(), small.blobs.digests().len()), (true, 1));
    assert_eq!((large.payload(0).inline_spec.is_some(), large.blobs.digests().len()), (false, 2));
    assert_eq!(large.calls(69_999), [(69_999, "69999".to_string())]);
}

#[test]
fn failed_call_is_split_from_the_earlier_ones_of_its_batch() {
    let earlier = Some(EarlierCalls { count: 3, duration_ms: 5, value_bytes: 3 });
    let value = Some(TaskValue::Inline(b"abcd".into()));
    let parts = |outcome| {
        let result = TaskResult { outcome, duration_ms: 12, earlier, value: value.clone(), ..TaskResult::default() };
        let parts = Python.outcomes(&result.encode().into()).into_iter();
        Vec::from_iter(parts.map(|part| {
            (
                part.count,
                part.verdict,
                part.duration.0,
                TaskResult::decode(&part.result).and_then(|result| result.value),
            )
        }))
    };
    let inline = |bytes: &[u8]| Some(TaskValue::Inline(bytes.into()));
    assert_eq!(parts(Outcome::Exited(0)), [(4, TaskVerdict::Succeeded, 12, inline(b"abcd"))]);
    assert_eq!(
        parts(Outcome::Timeout),
        [(3, TaskVerdict::Succeeded, 5, inline(b"abc")), (1, TaskVerdict::Failed, 7, inline(b"d"))]
    );
}

#[test]
fn policy_requires_the_interpreter_and_allows_the_time_limit_for_each_call() {
    let policy = |settings: Value| {
        let policy = Python.policy(&Job::plan(1, &settings).spec);
        (policy.software.join(" "), policy.tasks.expect("a job with tasks").metering.time_limit)
    };
    assert_eq!(policy(json!({"time_limit": "2s", "batch_size": 7})), ("python-3.10".into(), DurationMs(2_000)));
    assert_eq!(
        policy(json!({"time_limit": "2d", "batch_size": 1000, "packages": []})),
        ("python-3.10 uv".into(), DurationMs(2 * 86_400_000))
    );
}

#[test]
fn dishonest_results_are_rejected() {
    let job = Job::plan(1, &json!({}));
    let pack = job.blobs.keep(&[0; 100]);
    let valued = |value| TaskResult { value: Some(value), ..TaskResult::default() };
    let stored = |offset, bytes| valued(TaskValue::Stored(Slice { digest: pack, offset, bytes }, Default::default()));
    let returned = valued(TaskValue::Inline(record::encode(Status::Returned, b"N.")));
    let twice = valued(TaskValue::Inline(record::encode(Status::Returned, b"N.").repeat(2)));
    let earlier = |count, value_bytes| Some(EarlierCalls { count, duration_ms: 0, value_bytes });
    let file = TreeEntry::of_blob("a".into(), forge_event::Digest::of(&[]), 0);
    for (result, expected) in [
        (returned.clone(), 0),
        (stored(40, 60), 0),
        (TaskResult { outcome: Outcome::Raised("é".repeat(9999)), ..returned.clone() }, 0),
        (TaskResult { outcome: Outcome::Signalled(9), ..TaskResult::default() }, 0),
        (TaskResult::default(), CHECK_INCOMPLETE),
        (stored(0, 0), CHECK_INCOMPLETE),
        (valued(TaskValue::Inline(record::encode(Status::Raised, b"N."))), CHECK_INCOMPLETE),
        (TaskResult { earlier: earlier(1, 11), ..twice.clone() }, 0),
        (TaskResult { earlier: earlier(2, 11), ..twice.clone() }, CHECK_INCOMPLETE),
        (TaskResult { earlier: earlier(1, 10), ..twice.clone() }, CHECK_INCOMPLETE),
        (TaskResult { earlier: earlier(1, 23), ..twice.clone() }, CHECK_INCOMPLETE),
        (twice, CHECK_INCOMPLETE),
        (TaskResult { earlier: earlier(9, 40), ..stored(40, 60) }, CHECK_INCOMPLETE),
        (valued(TaskValue::Inline(vec![0; INLINE_VALUE_BYTES_MAX + 1])), CHECK_SIZE | CHECK_INCOMPLETE),
        (stored(41, 60), CHECK_SLICE),
        (stored(u64::MAX, 60), CHECK_SLICE),
        (TaskResult { outputs: Outputs::Inline(vec![file]), ..returned }, CHECK_UNDECLARED),
    ] {
        assert_eq!(job.check(&result), expected, "{result:?}");
    }
    assert_eq!(Python.result_blobs(&job.spec, &job.plan.body, &stored(40, 60).encode()), [pack]);
}

#[test]
fn failed_call_is_recorded_as_json() {
    let json = br#"{"cause":"timeout","detail":"a \"slow\" call"}"#;
    let expected = [&[2, json.len() as u8, 0, 0, 0, 0, 0, 0, 0][..], json].concat();
    assert_eq!(record::failed(&Outcome::Timeout, "a \"slow\" call"), expected);
}

#[test]
fn call_can_return_only_its_own_outputs() {
    let mut job = Job::plan(1, &json!({"outputs": ["{task}.png"]}));
    job.plan.body = Python.renumber(&job.plan.body, 7);
    let check = |path: &str| {
        let outputs = Outputs::Inline(vec![TreeEntry::of_blob(path.into(), forge_event::Digest::of(&[]), 0)]);
        let value = Some(TaskValue::Inline(record::encode(Status::Returned, b"N.")));
        job.check(&TaskResult { outputs, value, ..TaskResult::default() })
    };
    assert_eq!(["7.png", "0.png"].map(check), [0, CHECK_UNDECLARED]);
    assert_ne!(check("7.png/../../a"), 0);
    let value = Some(TaskValue::Inline(record::encode(Status::Returned, b"N.")));
    assert_eq!(job.check(&TaskResult { value, ..TaskResult::default() }), CHECK_INCOMPLETE);
}
