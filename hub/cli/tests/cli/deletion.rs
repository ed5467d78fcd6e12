//! Commands that delete or overwrite something.

use super::*;

#[test]
fn replacing_a_context_is_reported() {
    let home = Home::new();
    let add = |url| home.run(&["context", "set", "prod", "--url", url]).with(0);
    assert_eq!(add("http://old:7400").stderr, "");
    assert_eq!(add("http://old:7400").stderr, "");
    add("http://new:7400").and_error("replaced context prod (http://old:7400");
}
