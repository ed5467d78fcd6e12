//! Tests for the JSON export: event fields, their order, and the metadata that is derived by folding.

use crate::harness::Hub;
use crate::harness::fake::{self, ADAPTERS};
use forge_api::event::LogEntry;
use forge_event::{Digest, Event, EventIndex, JobId, NodeId, RequestOrigin, Runs, codec};
use forge_projections::export::{EventData, EventPlace, Exported, Exporter, render};
use forge_projections::{EventMetadata, RecordedBatch, World};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

#[path = "../../../log/event/tests/it/samples.rs"]
#[expect(dead_code, reason = "only the events are needed here")]
mod samples;

fn exported(event: &Event) -> Exported {
    let place = EventPlace { index: EventIndex(1842), ..EventPlace::default() };
    render(place, None, event, Some(&EventMetadata::default()), &World::default())
}

#[test]
fn data_of_every_event_round_trips_through_json() {
    for event in samples::events() {
        let data = exported(&event).data;
        let json = data.to_json();
        assert_eq!(EventData::from_json(event.name(), &json), Some(data), "{}: {json}", event.name());
    }
}

#[test]
fn data_lacks_only_the_fields_that_the_specification_lists() {
    let readme = include_str!("../../../log/event/README.md");
    let (_, table) = readme.split_once("Fields that `data` lacks").expect("the table of exceptions");
    let mut documented = BTreeSet::new();
    for row in table.lines().skip(2).take_while(|line| line.starts_with('|')) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        documented.extend(cells[2].split(", ").map(|field| format!("{} {field}", cells[1])));
    }
    let mut lacking = BTreeSet::new();
    for event in samples::events() {
        let data = exported(&event).data.to_json();
        let stored: BTreeMap<String, BTreeMap<String, Value>> =
            serde_json::from_str(&serde_json::to_string(&event).unwrap()).expect("a variant with its fields");
        let fields = stored.values().flat_map(BTreeMap::keys).filter(|field| data.get(field.as_str()).is_none());
        lacking.extend(fields.map(|field| format!("{} `{field}`", event.name())));
    }
    assert_eq!(lacking, documented);
}

#[test]
fn every_event_of_a_job_names_it_in_its_data() {
    for event in samples::events() {
        let Exported { subject, data, .. } = exported(&event);
        let data = data.to_json();
        let of_effect = data["effect"].as_str().and_then(|effect| effect.split(':').next());
        if let Some(job) = subject.as_deref().filter(|id| id.starts_with('j')).or(of_effect) {
            assert_eq!(data["job"], job, "{}", event.name());
        }
    }
}

/// Whether `hub/docs/reference/stability.md` promises to keep the `data` of this event type.
fn is_stable(name: &str) -> bool {
    forge_api::catalogue::types().iter().any(|event| event.name == name && event.is_stable)
}

/// Adds the path and the JSON type of every value within `value`, such as `data.entries[].amount: string`.
fn add_shape(path: &str, value: &Value, shape: &mut BTreeSet<String>) {
    let kind = match value {
        // The request has the fields of its kind, which the description of the REST API covers.
        Value::Object(_) if path.ends_with("body_json") => "object",
        Value::Object(fields) => {
            fields.iter().for_each(|(name, field)| add_shape(&format!("{path}.{name}"), field, shape));
            "object"
        }
        Value::Array(items) => {
            items.iter().for_each(|item| add_shape(&format!("{path}[]"), item, shape));
            "array"
        }
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
    };
    shape.insert(format!("{path}: {kind}\n"));
}

#[test]
fn stable_part_of_the_export_matches_its_snapshot() {
    let mut shape = BTreeSet::new();
    let (_, mut lines) = history();
    add_shape("trailer", &lines.pop().expect("a trailer"), &mut shape);
    lines.extend(samples::events().iter().map(|event| json!(LogEntry::for_auditor(&exported(event)))));
    for mut line in lines {
        let data = std::mem::replace(&mut line["data"], json!({}));
        add_shape("envelope", &line, &mut shape);
        if let Some(name) = line["type"].as_str().filter(|name| is_stable(name)) {
            add_shape(&format!("{name} data"), &data, &mut shape);
        }
    }
    let current = String::from_iter(shape);
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/stable-export.txt");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path, &current).expect("write the snapshot");
    }
    let known = std::fs::read_to_string(path).unwrap_or_default();
    assert!(current == known, "the stable export changed; rerun with UPDATE_GOLDEN=1 and review the diff");
}

/// Builds and exports a history with credit transfers, identical results, a signature and an idempotent request.
fn history() -> (Hub, Vec<Value>) {
    let mut hub = Hub::new();
    let mut lines = Vec::new();
    let project = hub.project(1, None);
    hub.issue(project, 10_000_000);
    let provider = hub.provider();
    let agent = hub.agent(provider);
    let joined = hub.joined(agent, NodeId(1), 4, Hub::capabilities());
    hub.batch(vec![joined]).unwrap();
    let mut fact = hub.api_fact(Hub::submission(project, 3));
    fact.origin = fact.origin.map(|by| RequestOrigin {
        idempotency: Some(Digest::of(b"K")),
        request: Some(Digest::of(b"R")),
        ..by
    });
    let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
    hub.run_effect(job).unwrap();
    let fact = hub.received(agent, job, 1, Runs::span(0, 2), fake::good(1));
    hub.batch(vec![fact]).unwrap();
    let fact = hub.signed(agent, 3);
    hub.batch(vec![fact]).unwrap();
    hub.run_effect(job).unwrap();
    let mut world = World::default();
    let mut exporter = Exporter::new(EventIndex(1), EventIndex(u64::MAX));
    let mut rest = hub.leader.frames();
    while !rest.is_empty() {
        let (batch, length) = codec::decode_batch(rest).unwrap();
        exporter.fold(&mut world, RecordedBatch::new(&batch, &rest[..length]), &ADAPTERS).unwrap();
        rest = &rest[length..];
    }
    lines.extend(exporter.take().iter().map(|event| json!(LogEntry::for_auditor(event))));
    lines.push(json!(exporter.trailer()));
    (hub, lines)
}

fn find<'a>(lines: &'a [Value], name: &str) -> &'a Value {
    lines.iter().find(|l| l["type"] == name).unwrap_or_else(|| panic!("{name} is missing from the export"))
}

#[test]
fn indices_batches_and_sequences_have_no_gaps() {
    let (hub, lines) = history();
    let (trailer, events) = lines.split_last().unwrap();
    assert_eq!(trailer["last"], hub.leader.world.head.events);
    assert_eq!(trailer["batches"], hub.leader.world.head.batches);
    assert_eq!(trailer["head"], hub.leader.world.head.digest.to_string());
    let mut sequences = BTreeMap::<String, u64>::new();
    for (n, line) in events.iter().enumerate() {
        assert_eq!(line["index"], n as u64 + 1);
        let ends_batch = events.get(n + 1).is_none_or(|next| next["batch"] != line["batch"]);
        assert_eq!(line.get("head").is_some(), ends_batch, "only the last event of a batch should carry the head");
        match line["project"].as_str() {
            Some(project) => {
                let seq = sequences.entry(project.into()).or_default();
                *seq += 1;
                assert_eq!(line["seq"], *seq);
            }
            None => assert!(line["seq"].is_null()),
        }
        assert_eq!(line["derived"].as_bool().unwrap(), line["cause"].is_u64(), "only decisions should have a cause");
    }
}

#[test]
fn digests_match_the_exported_bytes() {
    let (_, lines) = history();
    let bytes = |value: &Value| -> Vec<u8> {
        let hex = value.as_str().expect("hex");
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    };
    let digest = |value: &Value| value.as_str().unwrap().parse::<Digest>().unwrap();
    let submitted = &find(&lines, "job.submitted")["data"];
    let body = bytes(&submitted["body"]);
    assert_eq!(Digest::of(&body), digest(&submitted["request"]));
    let body: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(Digest::of(body["spec"].to_string().as_bytes()), digest(&submitted["spec"]));
    let planned = &find(&lines, "stage.planned")["data"];
    assert_eq!(Digest::of(&bytes(&planned["plan_body"])), digest(&planned["plan"]));
    let received = &find(&lines, "result.received")["data"];
    assert_eq!(received["digests"].as_array().unwrap().len(), 3, "identical results should be listed individually");
    for n in 0..3 {
        let result = Digest::of(&bytes(&received["inline"][n]));
        assert_eq!(result, digest(&received["digests"][n]));
    }
    assert_eq!(received["bytes"], 3);
    let reduced = &find(&lines, "job.reduced")["data"];
    assert_eq!(Digest::of(&bytes(&reduced["document"])), digest(&reduced["digest"]));
}

#[test]
fn fact_envelope_includes_the_request_origin() {
    let (hub, lines) = history();
    let line = find(&lines, "job.submitted");
    assert_eq!(line["key"], hub.key.to_string());
    assert_eq!(line["idempotency"], Digest::of(b"K").to_string());
    assert_eq!(line["request"], Digest::of(b"R").to_string());
    assert_eq!(line["subject"], format!("j{}", line["index"]));
    let issued = find(&lines, "credit.issued");
    assert!(issued.get("idempotency").is_none() && issued["key"].is_string(), "{issued}");
    assert!(find(&lines, "agent.joined").get("request").is_none());
}

#[test]
fn credit_events_include_balanced_ledger_entries() {
    let (_, lines) = history();
    for line in lines.iter().filter(|l| l["type"].as_str().is_some_and(|t| t.starts_with("credit"))) {
        let entries = line["data"]["entries"].as_array().expect("entries");
        let micro = |e: &Value| e["amount"].as_str().unwrap().replace('.', "").parse::<i128>().unwrap();
        assert_eq!(entries.iter().map(micro).sum::<i128>(), 0, "{line}");
        if line["type"] != "credit.issued" {
            assert_eq!(line["data"]["transfer"], format!("t{}", line["index"]));
        }
    }
    let accrued = &find(&lines, "credit.accrued")["data"];
    assert_eq!((accrued["charge"].as_str(), accrued["payout"].as_str()), (Some("3.000000"), Some("2.400000")));
    assert_eq!(find(&lines, "job.admitted")["data"]["hold"], find(&lines, "credit.reserved")["data"]["transfer"]);
}

#[test]
fn live_event_renders_without_fold_metadata() {
    let (hub, lines) = history();
    let (batch, _) = codec::decode_batch(hub.leader.frames()).unwrap();
    for (index, event) in batch.events() {
        let place = EventPlace { index, batch: 1, at: batch.at, rules_version: batch.rules_version };
        let rendered = render(place, None, event, None, &hub.follower);
        let line = &lines[index.0 as usize - 1];
        assert_eq!(rendered.data.to_json(), line["data"]);
        assert_eq!(rendered.subject.as_deref(), line["subject"].as_str());
        assert_eq!(rendered.project.map(|p| p.to_string()).as_deref(), line["project"].as_str());
    }
}

#[test]
fn export_can_be_limited_to_an_index_range() {
    let hub = history().0;
    let mut world = World::default();
    let mut exporter = Exporter::new(EventIndex(6), EventIndex(7));
    let mut rest = hub.leader.frames();
    while !rest.is_empty() {
        let (batch, length) = codec::decode_batch(rest).unwrap();
        exporter.fold(&mut world, RecordedBatch::new(&batch, &rest[..length]), &ADAPTERS).unwrap();
        rest = &rest[length..];
    }
    let events = exporter.take();
    assert_eq!(events.iter().map(|e| e.place.index.0).collect::<Vec<_>>(), [6, 7]);
    let trailer = json!(exporter.trailer());
    assert_eq!((&trailer["first"], &trailer["last"], &trailer["batches"]), (&6.into(), &7.into(), &2.into()));
}

#[test]
fn state_digest_matches_the_documented_hash() {
    let hub = history().0;
    let state = hub.follower.state_digest();
    let mut bytes = b"forge state v1\0".to_vec();
    bytes.extend_from_slice(&hub.follower.head.events.to_le_bytes());
    bytes.extend_from_slice(&hub.follower.head.digest.0);
    state.parts.iter().for_each(|(_, root)| bytes.extend_from_slice(&root.0));
    assert_eq!(Digest::of(&bytes), state.digest);
    let json = serde_json::to_string(&state).unwrap();
    assert!(json.starts_with(&format!("{{\"index\":{},\"digest\":\"blake3:", hub.follower.head.events)));
    assert!(json.contains("\"parts\":{\"cluster\":\"blake3:"));
}
