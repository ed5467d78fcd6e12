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
