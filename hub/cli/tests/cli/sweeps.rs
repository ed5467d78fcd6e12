//! Sweeps and pipelines from the command line.

use crate::{Home, Running};
use forge_adapters::npy::{Dtype, Header};

pub fn start() -> (Home, Running) {
    let home = Home::new();
    let mut dev = home.start_dev(1);
    dev.line();
    (home, dev)
}

#[test]
fn outputs_pass_between_commands_and_built_in_kinds() {
    let (home, _dev) = start();
    let id_of = |arguments: &[&str]| home.run(arguments).with(0).stdout.trim().to_owned();
    let matrix = [Header::c_order(Dtype::F64, &[1, 1]).encode(), 3f64.to_le_bytes().into()].concat();
    let octal: String = matrix.iter().map(|byte| format!("\\{byte:03o}")).collect();
    // The task also prints a line, so that `a.npy` shares a blob with the log, and later jobs must read only its part.
    let script = format!("echo log; printf '{octal}' > a.npy");
    let first = id_of(&["run", "--detach", "-o", "id", "--output", "a.npy", "--", "sh", "-c", &script]);
    let second = id_of(&[
        "run",
        "--detach",
        "-o",
        "id",
        "--after",
        &first,
        "--output",
        "b.npy",
        "--",
        "cp",
        &format!("{first}/a.npy"),
        "b.npy",
    ]);
    home.run(&["job", "wait", &second]).with(0);

    let square =
        id_of(&["submit", "--detach", "blas", "op=syrk", "dtype=f64", &format!("A={first}:a.npy"), "-o", "id"]);
    let script = format!("test -s in/result.json && test -s {second}/b.npy && tail -c 8 in/C.npy | od -A n -t f8");
    let last = ["run", "--after", &format!("{square}=in"), "--after", &second, "--", "sh", "-c", &script];
    assert_eq!(home.run(&last).with(0).stdout.trim(), "9");
}

#[test]
fn sweep_is_validated_resumed_retried_saved_and_deleted_as_a_group() {
    let (home, _dev) = start();
    home.run(&["submit", "null", "--each", "shard=1,2"]).with(2).and_error("forge submit null --help");
    home.run(&["submit", "null", "--each", "shards=1,0,2"]).with(2).and_error("job 2 of 3 (shards=0)");
    assert_eq!(home.json(&["jobs"])["data"], serde_json::json!([]), "an invalid sweep must submit nothing");

    // The jobs cannot afford to start. Repeating the command with its key submits none of them again.
    let submit =
        ["submit", "--detach", "null", "--each", "shards=1..3", "--max-credits", "0", "--idempotency-key", "once"];
    let sweep = home.json(&submit);
    let id = sweep["id"].as_str().expect("a sweep has an ID");
    assert_eq!(home.json(&submit)["rows"], sweep["rows"]);
    home.run(&["job", "wait", id]).with(3);

    let retry = ["job", "retry", id, "--max-credits", "none", "-o", "csv"];
    let table = home.run(&retry).with(0).stdout;
    let cells: Vec<String> = table.lines().map(|line| line.split(',').collect::<Vec<_>>()[1..4].join(" ")).collect();
    assert_eq!(cells, ["shards state result.shards", "1 succeeded 1", "2 succeeded 2", "3 succeeded 3"]);
    home.run(&["submit", "null", "shards=1", "--after", id]).with(0);

    home.run(&["job", "result", id, "--save", &home.path("out")]).with(0);
    assert_eq!(std::fs::read_to_string(home.path(&format!("out/{id}.csv"))).expect("the table"), table);
    home.run(&["job", "result", id, "--save", &home.path("out")]).with(0);
    assert_eq!(home.run(&["jobs", "--group", id, "-o", "id"]).with(0).stdout.lines().count(), 6);
    let list = home.run(&["jobs"]).with(0).stdout;
    assert!(list.contains("3 jobs") && !list.contains("failed"), "the retries should replace the failed jobs: {list}");
    home.run(&["job", "delete", id]).with(0);
    home.run(&["job", "show", id]).with(5);
}
