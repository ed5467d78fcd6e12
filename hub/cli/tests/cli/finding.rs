//! Finding and grouping jobs from the command line.

use crate::sweeps::start;

#[test]
fn job_is_found_by_its_command_and_its_files() {
    let (home, _dev) = start();
    home.run(&["cluster", "retention", "--retire-after", "0s"]).with(0);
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
    home.run(&["job", "cancel", "--file", ""]).with(2);
}
