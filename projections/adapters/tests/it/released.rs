//! What release 0.1 has stored about tasks. These bytes must never be regenerated.

use forge_contract::adapter::Adapter;
use forge_event::Digest;
use forge_spec::{encoding, extensible};
use forge_tasks::command::{self, Command, EntryKind, Outcome, Slice, TaskOptions, TaskResult, TreeEntry};
use forge_tasks::python::{self, Python};

const DIGEST: Digest = Digest([7; 32]);
const SLICE: Slice = Slice { digest: DIGEST, offset: 3, bytes: 4 };

#[test]
fn unset_options_leave_specs_and_adapter_versions_unchanged() {
    let released = concat!(
        r#"{"time_limit":"1h","grace_period":"10s","retries":0,"max_failures":null,"max_memory_bytes":null,"#,
        r#""network":false,"secrets":[],"volumes":[],"image":null,"conda":null,"log_limit_bytes":1048576}"#,
    );
    assert_eq!(serde_json::to_string(&TaskOptions::default()).expect("serialize"), released);
    assert_eq!((Command.version(), Python.version()), (9, 10), "another version cannot read or reuse earlier tasks");
}

#[test]
fn payloads_are_decoded() {
    let bytes = [&DIGEST.0[..], &[3, 4, 5]].concat();
    let payload = command::Payload::decode(&bytes).expect("a command's payload");
    assert_eq!((payload.program, payload.task), (SLICE, 5));

    let bytes = [&[5, 6][..], &DIGEST.0, &[1, 2], b"{}", &[1], &DIGEST.0].concat();
    let payload = python::Payload::decode(&bytes).expect("a call's payload");
    assert_eq!((payload.task, payload.items, payload.spec), (5, 6, DIGEST));
    assert_eq!((payload.inline_spec, payload.arguments), (Some(b"{}".to_vec()), vec![DIGEST]));
}

#[test]
fn result_is_decoded() {
    let expected = TaskResult {
        outcome: Outcome::Exited(3),
        duration_ms: 4,
        cpu_ms: 5,
        peak_memory_bytes: 6,
        memory_limit_bytes: 7,
        fields: Some("{}".into()),
        final_checkpoint: Some(DIGEST),
        ..TaskResult::default()
    };
    let bytes = [&[0, 3, 4, 5, 6, 7, 1, 2][..], b"{}", &[0; 8], &[1], &DIGEST.0].concat();
    assert_eq!(TaskResult::decode(&bytes), Some(expected));
}

#[test]
fn outcomes_keep_their_numbers() {
    let outcomes = [
        Outcome::Exited(0),
        Outcome::Signalled(9),
        Outcome::Timeout,
        Outcome::OutOfMemory,
        Outcome::OutOfDisk,
        Outcome::MissingOutput { pattern: String::new(), written: String::new(), written_count: 0 },
        Outcome::UnsafeOutput(String::new()),
        Outcome::TooManyOutputs,
        Outcome::Raised(String::new()),
        Outcome::NoReturn,
        Outcome::NotStored(String::new()),
        Outcome::Interrupted,
        Outcome::Checkpointed(DIGEST),
        Outcome::MissingCheckpoint { pattern: String::new(), written: String::new(), written_count: 0 },
    ];
    for (number, outcome) in outcomes.iter().enumerate() {
        assert_eq!(usize::from(encoding::encode(outcome)[0]), number, "{outcome:?}");
    }
}

#[test]
fn tree_entries_are_decoded() {
    let file = EntryKind::File { digest: Digest([8; 32]), is_executable: true, stored: SLICE };
    let kinds = [
        (file, [&[0][..], &[8; 32], &[1], &DIGEST.0, &[3, 4]].concat()),
        (EntryKind::Folder, vec![1]),
        (EntryKind::Link { target: "b".into() }, vec![2, 1, b'b']),
    ];
    for (kind, encoded) in kinds {
        let bytes = [&[1, b'a'][..], &encoded, &[1, 10]].concat();
        assert_eq!(extensible::decode(&bytes), Some(TreeEntry { path: "a".into(), kind, mtime_ns: Some(5) }));
    }
}
