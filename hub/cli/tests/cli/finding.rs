//! Finding and grouping jobs from the command line.

use crate::sweeps::start;

#[test]
fn job_is_found_by_its_command_and_its_files() {
    let (home, _dev) = start();
    home.run(&["cluster", "set", "--retire-after", "0s"]).with(0);
    std::fs::write(home.path("a"), "ACGT").expect("the folder is writable");
    let input = format!("{}=reads/Sample7.fq", home.path("a"));
    let run =
        ["run", "--detach", "-o", "id", "--name", "x", "--input", &input, "--stdout", "list.txt", "--", "ls", "-R"];
    let id = home.run(&run).with(0).stdout;
    home.run(&["job", "wait", id.trim()]).with(0);
    home.run(&["run", "--", "true"]).with(0);

    let found = |filter: &str, text: &str| home.run(&["jobs", "-o", "id", filter, text]).with(0).stdout;
    for (filter, other, text) in
        [("--command", "--file", "ls -R"), ("--file", "--command", "sample7"), ("--file", "--command", "list.txt")]
    {
        assert_eq!([found(filter, text), found("--search", text), found(other, text)], [&*id, &*id, ""], "{text}");
    }
    // An unset shell variable must not select every job.
    home.run(&["cancel", "--file", ""]).with(2);
}

#[test]
fn group_is_one_row_and_is_addressed_by_its_name() {
    let (home, _dev) = start();
    let run = |rest: &[&str]| {
        home.run(&[&["run", "--detach", "-o", "id", "--group", "flow.1"], rest].concat()).with(0).stdout
    };
    let done = run(&["--stdout", "a.txt", "--", "echo", "hello"]);
    home.run(&["job", "wait", "flow.1"]).with(0);
    run(&["--region", "nowhere", "--allow-wait", "--", "true"]);
    let line_count = |arguments: &[&str]| home.run(arguments).with(0).stdout.lines().count();
    assert_eq!([line_count(&["jobs"]), line_count(&["jobs", "--expand"])], [2, 3]);
    assert_eq!(home.run(&["jobs", "--state", "succeeded", "-o", "id"]).with(0).stdout, done);

    let row = home.run(&["cancel", "flow.1"]).with(0).stdout;
    assert!(row.contains("2 jobs: 1 succeeded, 1 cancelled"), "{row}");
    home.run(&["job", "result", "flow.1", "--save", &home.path("out")]).with(4).and_error("has 1 cancelled job");
    home.run(&["job", "result", "flow.1", "--partial"]).with(0);
    home.run(&["job", "show", "flow.1"]).with(0);
    let saved = std::fs::read_to_string(home.path(&format!("out/{}/a.txt", done.trim())));
    assert_eq!(saved.expect("the output"), "hello\n");
    home.run(&["job", "delete", "flow.1", done.trim()]).with(0);
    assert_eq!(line_count(&["jobs", "-o", "id"]), 0);
}
