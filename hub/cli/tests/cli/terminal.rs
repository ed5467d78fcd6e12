//! What a person reads: help, failed jobs and events.

use super::*;

#[test]
fn help_of_a_kind_lists_its_fields_without_a_hub() {
    let home = Home::new();
    for command in [&["submit", "ffmpeg", "--help"][..], &["submit", "--dry-run", "-h", "ffmpeg"]] {
        let help = home.run(command).with(0).stdout;
        assert!(help.contains("  input=@FILE") && help.contains("forge submit ffmpeg input=@FILE"), "{help}");
    }
    assert!(home.run(&["submit", "--help"]).with(0).stdout.contains("--priority"));
}

#[test]
fn failure_is_stated_once_with_a_fix() {
    let home = Home::new();
    let mut dev = home.start_dev(1);
    dev.line();
    let last = || home.run(&["job", "show", "last", "-o", "id"]).with(0).stdout.trim().to_owned();

    let shown = home.run(&["submit", "null", "shards=1000", "sleep_us=100000", "--deadline", "1s"]).with(3);
    let late = last();
    assert_eq!(shown.stdout.matches("deadline_exceeded").count(), 1, "{}", shown.stdout);
    assert!(shown.stdout.contains(&format!("forge job retry {late} --deadline 2s")), "{}", shown.stdout);
    home.run(&["job", "result", &late]).with(7).and_error("did not finish within");

    home.run(&["run", "--each", "i=1..2", "--", "sh", "-c", "echo $((6 * 7)) is bad >&2; exit 9"]).with(3);
    let id = last();
    let shown = home.run(&["job", "show", "last"]).with(0).stdout;
    for part in ["2 tasks (0, 1): exited with code 9", "| 42 is bad", &format!("forge job retry {id} --failed")] {
        assert_eq!(shown.matches(part).count(), 1, "{part:?} in\n{shown}");
    }
    assert!(!shown.contains("tasks_failed"), "{shown}");

    let events = home.run(&["audit", "events", "--subject", &id, "-n", "100"]).with(0).stdout;
    assert!(events.contains("Job submitted (command) (by dev, with API key k") && !events.contains('{'), "{events}");
}
