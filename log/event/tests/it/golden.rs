//! Compares encoded events and frames with the files in `golden/`, and the README with the code.
//!
//! After a format change, regenerate the files with `UPDATE_GOLDEN=1 cargo test -p forge-event`.

use crate::samples;
use forge_event::archive::{Header, Trailer, encode_header, encode_trailer};
use forge_event::digest::hex;
use forge_event::{
    AgentId, Category, Class, Digest, Event, EventBatch, JobId, JobLimit, LeaseId, LostReason, MachineEnd, Part,
    Purpose, RequeueReason, ResultRejection, RevokeReason, Role, Scope, archive, codec, signing,
};
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};
use std::collections::BTreeMap;
use std::path::PathBuf;

fn path(file: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(file)
}

/// Compares `values` with a golden file, which `UPDATE_GOLDEN=1` regenerates.
fn compare(file: &str, values: &[(String, Vec<u8>)]) {
    let text: String = values.iter().map(|(name, bytes)| format!("{name} {}\n", hex(bytes))).collect();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path(file), &text).expect("write the golden file");
    }
    let golden = std::fs::read_to_string(path(file)).expect("read the golden file");
    assert_eq!(text, golden, "the format changed: raise its version and regenerate {file} with UPDATE_GOLDEN=1");
}

#[test]
fn events_match_the_golden_file() {
    let samples = samples::events();
    let names: Vec<&str> = samples.iter().map(Event::name).collect();
    let types: Vec<&str> = Event::TYPES.iter().map(|(name, _)| *name).collect();
    assert_eq!(names, types, "every event type needs a sample");
    let values: Vec<_> =
        samples.iter().map(|e| (e.name().to_string(), postcard::to_vec(e).expect("serialize"))).collect();
    compare("events.txt", &values);
}

#[test]
fn events_round_trip() {
    for event in samples::events() {
        let bytes = postcard::to_vec(&event).expect("serialize");
        assert_eq!(postcard::from_bytes(&bytes), Ok(event));
    }
}

#[test]
fn frames_and_hashes_match_the_golden_file() {
    let batch = samples::batch();
    let empty = EventBatch { facts: Vec::new(), decisions: Vec::new(), ..batch.clone() };
    let frame = codec::encode_batch(&batch);
    let nothing = codec::encode_batch(&empty);
    let head = batch.expected.after(&frame, batch.len());
    let header = Header { magic: archive::MAGIC, cluster: Digest([6; 32]), before: batch.expected };
    let trailer = Trailer { batches: 1, events: batch.len(), head };
    let lease = LeaseId { job: JobId(1842), shard: 17, attempt: 2 };
    let chain = signing::extend(&signing::START, lease, &Digest([7; 32]), None);
    let spec = Digest([5; 32]);
    let question =
        signing::Question { cluster: header.cluster, spec, kind: "null", adapter_version: 1, payload: &[1, 2] }
            .digest();
    let values = [
        ("batch", frame),
        ("batch-without-events", nothing),
        ("head", head.digest.0.to_vec()),
        ("archive-header", encode_header(&header)),
        ("archive-trailer", encode_trailer(&trailer)),
        ("result-chain", chain.to_vec()),
        ("signed-message", signing::message(AgentId(37), 307, &chain)),
        ("question", question.0.to_vec()),
        ("result-chain-with-question", signing::extend(&chain, lease, &Digest([7; 32]), Some(question)).to_vec()),
    ];
    compare("frames.txt", &values.map(|(name, bytes)| (name.to_string(), bytes)));
}

/// The names of a struct's fields, in order.
struct FieldNames(Vec<String>);

impl<'de> Deserialize<'de> for FieldNames {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Names;
        impl<'de> Visitor<'de> for Names {
            type Value = FieldNames;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a struct")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<FieldNames, A::Error> {
                let mut names = Vec::new();
                while let Some((name, IgnoredAny)) = map.next_entry()? {
                    names.push(name);
                }
                Ok(FieldNames(names))
            }
        }
        deserializer.deserialize_map(Names)
    }
}

#[test]
fn readme_describes_every_event() {
    let described = include_str!("../../README.md").lines().filter_map(|line| {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let [_, number, name, category, fields, ..] = cells[..] else { return None };
        let fields = fields.split("; ").filter_map(|field| field.split(' ').next());
        number
            .parse::<usize>()
            .ok()
            .map(|number| format!("{number} {name} {category}: {}", fields.collect::<Vec<_>>().join(", ")))
    });
    let samples = samples::events();
    let defined = samples.iter().enumerate().map(|(number, event)| {
        let json = serde_json::to_string(event).expect("serialize as JSON");
        let variant: BTreeMap<String, FieldNames> = serde_json::from_str(&json).expect("a variant with its fields");
        let fields = variant.into_values().next().expect("one variant").0;
        let category = if event.category() == Category::Fact { "F" } else { "D" };
        format!("{number} {} {category}: {}", event.name(), fields.join(", "))
    });
    assert_eq!(described.collect::<Vec<_>>(), defined.collect::<Vec<_>>(), "log/event/README.md differs from the code");
}

#[test]
fn readme_lists_the_values_of_every_enum() {
    fn line<T, const N: usize>(name: &str, all: [T; N], value_name: fn(T) -> &'static str) -> String {
        format!("`{name}` {}", all.map(value_name).join(", "))
    }
    let defined = [
        line("Scope", Scope::ALL, Scope::name),
        line("LostReason", LostReason::ALL, LostReason::name),
        line("MachineEnd", MachineEnd::ALL, MachineEnd::name),
        line("JobLimit", JobLimit::ALL, JobLimit::name),
        line("Role", Role::ALL, Role::name),
        line("RequeueReason", RequeueReason::ALL, RequeueReason::name),
        line("RevokeReason", RevokeReason::ALL, RevokeReason::name),
        line("Class", Class::ALL, Class::name),
        line("ResultRejection", ResultRejection::ALL, ResultRejection::name),
        line("Purpose", Purpose::ALL, Purpose::name),
        line("Part", Part::ALL, Part::name),
    ];
    for line in defined {
        assert!(include_str!("../../README.md").contains(&line), "log/event/README.md is missing: {line}");
    }
}

#[test]
fn event_types_differ_in_more_than_number_or_tense() {
    let mut by_stem = BTreeMap::new();
    for event in samples::events() {
        let name = event.name();
        assert!(name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'_' | b'.')), "{name} is not in snake case");
        let (subject, verb) = name.split_once('.').expect("a type is a subject and a verb");
        let stem = format!("{}.{}", subject.trim_end_matches('s'), verb.trim_end_matches("ing").trim_end_matches("ed"));
        assert_eq!(by_stem.insert(stem, name), None, "{name} has a near twin");
    }
}
