//! Commands that delete or overwrite something.

use super::*;

#[test]
fn current_context_that_was_deleted_by_hand_is_an_error() {
    let home = Home::new();
    home.run(&["context", "set", "prod", "--url", "http://hub:7400"]).with(0);
    let file = home.path("contexts/contexts.toml");
    let text = std::fs::read_to_string(&file).expect("read the contexts");
    std::fs::write(&file, text.replace("contexts.prod", "contexts.production")).expect("rename the context");
    home.run(&["jobs"]).and_error("context `prod` not found");
    home.run(&["context", "use", "production"]).with(0);
}

#[test]
fn replacing_a_context_is_reported() {
    let home = Home::new();
    let add = |url| home.run(&["context", "set", "prod", "--url", url]).with(0);
    assert_eq!(add("http://old:7400").stderr, "");
    assert_eq!(add("http://old:7400").stderr, "");
    add("http://new:7400").and_error("replaced context prod (http://old:7400");
}

#[test]
fn retention_of_less_than_a_day_needs_confirmation() {
    let home = Home::new();
    let mut dev = home.start_dev(1);
    dev.line();
    let admin_key = std::fs::read_to_string(home.path("dev/n1/admin.key")).expect("read the admin key");
    for command in [&["project", "set", "demo"][..], &["cluster", "set"]] {
        let set =
            |options: &[&str]| home.run(&[command, &["--key", admin_key.trim(), "--retention"], options].concat());
        set(&["6m"]).with(2).and_error("means 6 minutes").and_error("add `--yes`");
        set(&["23h"]).with(2);
        set(&["24h"]).with(0);
        set(&["6m", "--yes"]).with(0);
    }
}
