//! Invalid `command` submissions.

use super::Cases;
use serde_json::{Value, json};

pub fn add(cases: &mut Cases) {
    let script = cases.keep(b"print(1)");
    let file = |path: &str| json!({"path": path, "digest": script, "bytes": 8});
    let manifest = |cases: &Cases, files: Value| cases.keep(files.to_string().as_bytes());
    let range = |name: &str, to: i64| json!({"name": name, "from": 1, "to": to});

    let mut of = cases.of("command", &json!({"argv": ["echo", "{n}"], "each": [range("n", 3)]}));
    of.fields(
        "invalid command",
        [
            ("/argv", json!([]), "", "out_of_range"),
            ("/argv", json!([""]), "/0", "missing_field"),
            ("/argv", json!(["echo", "a\0"]), "/1", "out_of_range"),
            ("/argv", json!(["echo", "{m}"]), "/1", "unknown_placeholder"),
            ("/env", json!({"A": "{n.base}"}), "/A", "unknown_placeholder"),
            ("/env", json!({"FORGE_TASK": "7"}), "/FORGE_TASK", "out_of_range"),
            ("/time_limit", json!("31d"), "", "out_of_range"),
            ("/task_inputs", json!(["{m}"]), "/0", "unknown_placeholder"),
            ("/task_inputs", json!(["{n}"]), "/0", "input_missing"),
        ],
    );
    of.fields(
        "invalid axis",
        [
            ("/each", json!([{"name": "n"}]), "/0", "bad_axis"),
            ("/each", json!([range("n", 0)]), "/0", "bad_range"),
            ("/each", json!([{"name": "n", "from": 0.5, "to": 2}]), "/0", "bad_range"),
            ("/each", json!([range("2n", 3)]), "/0/name", "out_of_range"),
            ("/each", json!([range("n", 3), range("n", 3)]), "/1", "duplicate_parameter"),
            ("/each", json!([range("n", 10_000), range("m", 1001)]), "", "too_many_tasks"),
        ],
    );
    of.fields(
        "output outside the task's folder",
        [
            ("/outputs", json!(["/etc/passwd"]), "/0", "unsafe_path"),
            ("/outputs", json!(["a", "a/../../{n}"]), "/1", "unsafe_path"),
        ],
    );
    let escaping = json!({"argv": ["true"], "each": [{"name": "f", "values": ["a", ".."]}], "outputs": ["{f}/x"]});
    of.spec("a later value leaves the folder", escaping, "/outputs/0", "unsafe_path");
    of.shard_cells(2, "not_applicable");

    for (csv, code) in
        [(&b"n,m\n1,2\n3\n"[..], "ragged_table"), (b"n,n\n1,2\n", "duplicate_parameter"), (b"n\n", "empty_table")]
    {
        let each = json!([{"table": of.keep(csv)}]);
        of.fields("invalid table", [("/each", each, "/0/table", code)]);
    }
    let absent = json!({"path": "a", "digest": format!("blake3:{}", "7".repeat(64)), "bytes": 1});
    for (files, code) in [
        (json!({"a": script}), "bad_manifest"),
        (json!([file("../a")]), "unsafe_path"),
        (json!([file("a"), file("a")]), "path_collision"),
        (json!([file("a/b"), file("a")]), "path_collision"),
        (json!([{"path": "a", "digest": script, "offset": 1, "bytes": 8}]), "out_of_range"),
        (json!([absent]), "blob_missing"),
    ] {
        let inputs = manifest(of.cases, files);
        of.fields("invalid manifest", [("/inputs", inputs, "", code)]);
    }

    let excel = of.keep("\u{feff};n;Long name\r\n0;1,5;\"a\r\nb\"\r\n;;\r\n".as_bytes());
    of.accepted("a table from Excel", "/each", json!([{"table": excel}]));
    of.accepted("ten million tasks", "/each", json!([range("n", 10_000), range("m", 1000)]));
    of.accepted("braces of other languages", "/argv", json!(["sh", "-c", "awk '{print $1}' ${HOME}/{a,b}"]));
}
