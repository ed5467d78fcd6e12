//! The year loss table, and the event losses by group.

use super::groups::{column, portfolio};
use super::{Job, TRACKS, base_spec, float};
use forge_adapters::Registry;
use forge_adapters::cat_model::formats::{ShardResult, decode, encode};
use forge_adapters::cat_model::verify;
use forge_conformance::MemoryHost;
use forge_contract::adapter::{Adapters, JobProgress, PlanHints};
use forge_kernels::cat_model as kernel;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const YEARS: usize = 400;

fn job(export: Value) -> Job {
    let mut spec = base_spec();
    spec["group_by"] = json!(["Region"]);
    spec["years_simulated"] = json!(YEARS);
    spec["return_periods"] = json!([10]);
    spec["export"] = export;
    Job::new(TRACKS, &portfolio(), spec)
}

fn table(job: &Job, document: &Value, name: &str) -> String {
    let digest = document[name]["digest"].as_str().and_then(|digest| digest.parse().ok()).expect("a digest");
    String::from_utf8(job.blobs.get(&digest).expect("the table is stored")).expect("CSV is UTF-8")
}

/// Adds up a table's column for each event that has a ground-up loss.
fn by_event(table: &str, name: &str) -> BTreeMap<(u64, u64), f64> {
    let [tracks, members, values, damage] = ["track", "member", name, "ground_up_loss"].map(|name| column(table, name));
    let mut sums = BTreeMap::new();
    for at in (0..values.len()).filter(|at| damage[*at] > 0.0) {
        *sums.entry((tracks[at] as u64, members[at] as u64)).or_default() += values[at];
    }
    sums
}

#[test]
fn tables_give_the_jobs_own_figures_for_any_sharding() {
    let exporting = job(json!(["ylt", "group_elt"]));
    let mut document: Value =
        serde_json::from_slice(&exporting.bench(&[None, Some(1), Some(7)]).check()).expect("JSON");
    let [elt, ylt, group_elt] = ["elt", "ylt", "group_elt"].map(|name| table(&exporting, &document, name));

    let mut years = vec![0.0; YEARS];
    for (year, loss) in column(&ylt, "year").into_iter().zip(column(&ylt, "loss")) {
        years[year as usize - 1] += loss;
    }
    years.sort_by(|one, other| other.total_cmp(one));
    assert!(years[YEARS / 10] > 0.0);
    assert_eq!(years[YEARS / 10], float(&document["aep"][0]["loss"]["value"]));

    for name in ["loss", "ground_up_loss"] {
        let whole = by_event(&elt, name);
        let of_groups = by_event(&group_elt, name);
        assert!(whole.keys().eq(of_groups.keys()));
        whole.values().zip(of_groups.values()).for_each(|(whole, sum)| super::near(*sum, *whole, name));
    }

    for name in ["ylt", "group_elt"] {
        document[name] = Value::Null;
    }
    assert_eq!(document, job(json!([])).run(), "exporting changes no figure");
}

#[test]
fn hub_rejects_group_losses_that_do_not_fit_the_events() {
    let job = job(json!(["group_elt"]));
    let adapter = Registry.newest("cat_model").expect("a built-in kind");
    let spec = adapter.check_spec(&job.spec, None).expect("a valid spec").spec;
    let hints = PlanHints { shard_cells: Some(1000), cpus: 1, ..PlanHints::default() };
    let plan = adapter.plan(&JobProgress::new(&spec), hints, &job.blobs).expect("a plan").body;
    let result = kernel::run(&adapter.payload(&spec, &plan, 0), &mut MemoryHost::new(&job.blobs)).expect("a result");
    let part: ShardResult = decode(&result).expect("a well-formed result");
    let count_at = part.cells as usize * forge_adapters::cat_model::elt::ROW_BYTES;
    // The changes hit the number of rows, and the first row's event, group and ground-up loss.
    for (offset, expected) in [(7, verify::LENGTH), (11, verify::GROUPS), (15, verify::GROUPS), (30, verify::GROUPS)] {
        let mut bytes = job.blobs.get(&part.blob).expect("the blob is stored");
        bytes[count_at + offset] ^= 0x10;
        let changed = encode(&ShardResult { blob: job.blobs.keep(&bytes), ..part });
        assert_eq!(adapter.check_blobs(&spec, &plan, 0, &changed, &job.blobs), Ok(expected), "byte {offset}");
    }
}
