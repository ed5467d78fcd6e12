//! Metrics, and the alerting rules and Grafana dashboard built on them.

use forge_tests::{Job, LocalCluster, null_job, until};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

fn monitoring_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../hub/docs/guides/monitoring")
}

fn read(file: &str) -> String {
    std::fs::read_to_string(monitoring_dir().join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

/// Returns every word in `text` that looks like the name of a hub metric.
fn metrics_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
    words.filter(|word| ["forge_", "http_server_", "process_"].iter().any(|start| word.starts_with(start))).collect()
}

#[tokio::test]
async fn every_documented_metric_is_exported() {
    let mut cluster = LocalCluster::start_three().await;
    cluster.start_agents(1, 2).await;
    let client = cluster.client();
    Job::submit(&client, null_job(20, 0)).await.result(&client).await;
    let leader = cluster.client_of(&cluster.leader().await);
    leader.get("/v1/jobs/j1").await.is(404);
    let served = until("the computed shards are counted", async || {
        let text = String::from_utf8(leader.get("/metrics").await.is(200).bytes.to_vec()).expect("metrics are text");
        if text.contains("forge_shards_computed_total{kind=\"null\"} 20\n") { Some(text) } else { None }
    })
    .await;
    let expected = [
        "forge_jobs{kind=\"null\",state=\"succeeded\"} 1.0",
        "forge_raft_is_leader 1.0",
        "forge_ledger_imbalance_credits 0.0",
    ];
    for line in expected {
        assert!(served.lines().any(|known| known == line), "{line} is missing in {served}");
    }
    let names: BTreeSet<&str> = served.lines().filter_map(|line| line.split(['{', ' ']).next()).collect();
    let histograms: BTreeSet<&str> = names.iter().filter_map(|name| name.strip_suffix("_bucket")).collect();
    for file in ["alerts.yml", "alerts.test.yml", "grafana.json", "README.md", "../../reference/metrics.md"] {
        let text = read(file);
        let missing: Vec<&str> =
            metrics_in(&text).into_iter().filter(|name| !names.contains(name) && !histograms.contains(name)).collect();
        assert!(missing.is_empty(), "{file} mentions {missing:?}, which no node exports");
    }
    promtool(&["check", "metrics"], &to_prometheus_format(&served));
}

/// Converts OpenMetrics to the Prometheus text format that `promtool` reads, where counter metadata includes `_total`.
fn to_prometheus_format(text: &str) -> String {
    let counters: BTreeSet<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter")).collect();
    let lines = text.lines().filter(|line| !line.starts_with("# UNIT") && !line.starts_with("# EOF"));
    let lines = lines.map(|line| match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
        ["#", what, name, rest] if counters.contains(name) => format!("# {what} {name}_total {rest}\n"),
        _ => format!("{line}\n"),
    });
    lines.collect()
}

/// Runs `promtool` on `input`, if it is installed.
fn promtool(arguments: &[&str], input: &str) {
    let stdin = tempfile::tempfile().and_then(|mut file| {
        std::io::Write::write_all(&mut file, input.as_bytes())?;
        std::io::Seek::rewind(&mut file)?;
        Ok(file)
    });
    let stdin = stdin.expect("write a temporary file");
    let Some(promtool) = forge_tests::tool("promtool") else { return };
    let output = Command::new(promtool)
        .args(arguments)
        .current_dir(monitoring_dir())
        .stdin(stdin)
        .output()
        .expect("promtool runs");
    let printed = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "promtool {arguments:?}: {}", String::from_utf8_lossy(&printed));
}

#[test]
fn every_alerting_rule_is_tested() {
    promtool(&["check", "rules", "alerts.yml"], "");
    promtool(&["test", "rules", "alerts.test.yml"], "");
    let alerts = read("alerts.yml");
    let tests = read("alerts.test.yml");
    for name in alerts.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(tests.contains(&format!("alertname=\"{name}\"")), "no test covers the alert {name}");
    }
}
