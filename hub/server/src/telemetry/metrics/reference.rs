//! Keeps `docs/reference/metrics.md` in sync with the code. Regenerate it with `UPDATE_REFERENCE=1 cargo test -p
//! forge-hub metrics`.

use super::Metrics;
use super::cluster::Counts;
use super::node::{Connectivity, NodeState};
use forge_event::{Digest, NodeId};
use forge_log::{PeerStatus, Role, RoleState, Status};
use forge_projections::{Adapters, World};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// Renders a leader's metrics after one request, so that every labelled metric has a sample.
fn sample(with_cluster: bool) -> String {
    let metrics = Metrics::default();
    metrics.record_response("/v1/jobs", "GET", 200, Some(Duration::from_millis(2)));
    metrics.record_error("not_found");
    let state = RoleState::Leader { last_index_at_election: 1, since: Instant::now() };
    let peer = PeerStatus {
        node: NodeId(2),
        address: String::new(),
        voter: true,
        matched: Some(7),
        lag: Some(1),
        heard_ms: Some(20),
        stalled_ms: 0,
    };
    let node = NodeState {
        blobs: Default::default(),
        has_damaged_records: false,
        rules: forge_api::cluster::RulesState::Healthy,
        cluster: Digest::of(b"a cluster"),
        status: Status {
            node: NodeId(1),
            role: Role { term: 1, leader: Some(NodeId(1)), state },
            last_log: Some(8),
            committed: Some(8),
            applied: Some(8),
            snapshot: None,
            purged: None,
            members: vec![peer],
            changing: false,
            incomplete: false,
            repairing: false,
            storage_degraded: false,
            damaged: Vec::new(),
        },
        has_leader: true,
        connectivity: Connectivity {
            is_link_broken: vec![([NodeId(1), NodeId(2)], false)],
            is_disk_hanging: vec![(NodeId(1), false)],
            failure_tolerance: Some(0),
        },
        applied: 20,
        dir: Some(Path::new(".")),
    };
    let cluster = Counts::of(&World::default(), &forge_adapters::Registry.kinds());
    metrics.text(node.readings(), with_cluster.then(|| cluster.readings()))
}

/// Whether a metric is stable, which it is if the alert rules or the Grafana dashboard that operators copy use it.
fn is_stable(name: &str) -> bool {
    let files = [
        include_str!("../../../../docs/guides/monitoring/alerts.yml"),
        include_str!("../../../../docs/guides/monitoring/grafana.json"),
    ];
    let mut words = files.iter().flat_map(|text| text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
    words.any(|word| matches!(word.strip_prefix(name), Some("" | "_bucket" | "_sum" | "_count")))
}

/// Builds a table row for each metric from its `# HELP` and `# TYPE` lines and the labels of its first sample.
fn rows(text: &str) -> BTreeMap<String, String> {
    let mut rows = BTreeMap::new();
    for part in text.split("# HELP ").skip(1) {
        let mut lines = part.lines();
        let (name, help) = lines.next().and_then(|line| line.split_once(' ')).expect("a name and help text");
        let kind = lines.next().and_then(|line| line.rsplit(' ').next()).expect("a type");
        // Skip a histogram's bucket samples, whose `le` label is not one of the metric's own.
        let first_sample = lines.find(|line| !line.starts_with('#') && !line.contains("le=")).expect("a value");
        let labels =
            first_sample.split_once('{').and_then(|(_, rest)| rest.split_once('}')).map_or("", |(labels, _)| labels);
        let labels: Vec<String> =
            labels.split("\",").filter_map(|label| Some(format!("`{}`", label.split_once('=')?.0))).collect();
        let name = if kind == "counter" { format!("{name}_total") } else { name.to_string() };
        let stability = if is_stable(&name) { "stable" } else { "unstable" };
        let row =
            format!("| `{name}` | {stability} | {kind} | {} | {} |\n", labels.join(", "), help.trim_end_matches('.'));
        rows.insert(name, row);
    }
    rows
}

/// Renders the Markdown tables of the metrics that need an API key and of those that do not.
fn tables() -> String {
    let public = rows(&sample(false));
    let mut authenticated = rows(&sample(true));
    authenticated.retain(|name, _| !public.contains_key(name));
    let table = |rows: BTreeMap<String, String>| {
        let rows: String = rows.into_values().collect();
        format!("| Metric | Stability | Type | Labels | Description |\n|---|---|---|---|---|\n{rows}")
    };
    format!("## Authenticated metrics\n\n{}\n## Public metrics\n\n{}", table(authenticated), table(public))
}

#[test]
fn metrics_reference_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md");
    let known = std::fs::read_to_string(&path).expect("read reference");
    let (start, rest) = known.split_once("<!-- generated -->\n").expect("the reference has a generated section");
    let (_, end) = rest.split_once("<!-- end -->").expect("the generated section is closed");
    let current = format!("{start}<!-- generated -->\n{}<!-- end -->{end}", tables());
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(&path, &current).expect("write reference");
    } else {
        assert!(known == current, "run this test with UPDATE_REFERENCE=1\n{current}");
    }
}

#[test]
fn stable_metrics_match_their_snapshot() {
    let mut current = String::new();
    for (_, row) in rows(&sample(true)).iter().filter(|(name, _)| is_stable(name)) {
        let (without_description, _) = row.rsplit_once(" | ").expect("a row has several cells");
        current.extend([without_description, " |\n"]);
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/stable-metrics.txt");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path, &current).expect("write the snapshot");
    }
    let known = std::fs::read_to_string(path).unwrap_or_default();
    assert!(current == known, "the stable metrics changed; rerun with UPDATE_GOLDEN=1 and review the diff");
}
