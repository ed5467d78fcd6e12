//! `forge audit prune`, and auditing what it leaves behind.

use super::Home;
use serde_json::{Value, json};

#[test]
fn pruned_log_is_exported_first_and_still_verifies() {
    let home = Home::new();
    let data = home.path("node");
    let exports = home.path("exports");
    let rest = home.path("rest.forge");
    let created = home.json(&["hub", "init", "--data", &data, "--listen", "127.0.0.1:0"]);
    let settings = std::fs::read_to_string(format!("{data}/node.toml")).expect("read node.toml");
    std::fs::write(format!("{data}/node.toml"), settings + "[testing]\nsegment_events = 4\n").expect("write node.toml");
    let mut node = home.start(&["hub", "start", "--no-create", "--data", &data, "-o", "json"]);
    let text = |value: &Value| value.as_str().unwrap_or_else(|| panic!("{value} is not a string")).to_owned();
    let url = text(&node.line()["url"]);
    let ca = text(&created["ca"]);
    let key = std::fs::read_to_string(text(&created["admin_key"])).expect("read the admin key");
    home.run(&["context", "set", "hub", "--url", &url, "--key", key.trim(), "--ca", &ca]).with(0);

    let prune = |age| home.json(&["audit", "prune", "--older-than", age, "--export", &exports]);
    let mut files = Vec::new();
    for _ in 0..2 {
        (0..4).for_each(|_| drop(home.json(&["project", "credits", "p4", "1"])));
        let dry_run = ["audit", "prune", "--older-than", "0s", "--dry-run"];
        home.wait_for(&dry_run, "a sealed segment", |status| status["prunable"].is_object());
        assert_eq!(prune("1d")["pruned"], Value::Null, "recent events must be kept");
        let pruned = prune("0s");
        assert_eq!(pruned["pruned_index"], pruned["pruned"]["last"], "{pruned}");
        files.push(text(&pruned["export"]));
    }
    let rejected = home.run(&["audit", "events", "1"]);
    assert!(rejected.code != 0 && rejected.stderr.contains("has been pruned"), "{}", rejected.stderr);

    home.run(&["audit", "export", &rest]).with(0);
    let first = home.json(&["audit", "verify", &files[0]]);
    let alone = home.json(&["audit", "verify", &rest]);
    let whole = home.json(&["audit", "verify", &files[0], &files[1], &rest, "--head", &text(&first["head"])]);
    assert_eq!((&whole["first_index"], &whole["expected_head_index"]), (&json!(1), &first["events"]), "{whole}");
    assert_eq!((&whole["head"], &whole["cluster"]), (&alone["head"], &alone["cluster"]));
    let fault = |arguments: &[&str]| {
        let output = home.run(&[&["audit", "verify", "-o", "json"], arguments].concat()).with(9);
        serde_json::from_str::<Value>(&output.stdout).expect("a report")["error"]["code"].clone()
    };
    assert_eq!(fault(&[&files[0], &rest]), "chain", "a file is missing in between");
    assert_eq!(fault(&[&files[0], "--head", &text(&whole["head"])]), "head_missing");

    let journal = home.run(&["ledger", "statement", "--journal", "-"]).with(0).stdout;
    let postings = journal.lines().filter(|line| line.contains("project:p4:available"));
    let amounts = postings.filter_map(|line| line.split_whitespace().nth(1)?.parse::<f64>().ok());
    assert_eq!(amounts.sum::<f64>(), 8.0, "the opening balance should make up for the pruned events: {journal}");

    let mut served = home.start(&["audit", "serve", &files[1], "--listen", "127.0.0.1:0", "-o", "json"]);
    let ready = served.line();
    let index = (first["events"].as_u64().expect("a count") + 1).to_string();
    let entry = home.json(&["audit", "events", &index, "--url", &text(&ready["url"]), "--key", &text(&ready["key"])]);
    assert_eq!(entry["previous_hash"], first["head"], "{entry}");
}
