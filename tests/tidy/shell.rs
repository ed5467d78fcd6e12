//! Rules for macros and attributes, which Clippy cannot express. Those for functions are in `.clippy.toml`.

use crate::source::words;
use crate::tree::{Source, TREE, source};
use crate::{Violation, assert_none};

#[test]
fn every_select_is_biased() {
    assert_none(TREE.sources.iter().flat_map(unbiased).collect());
}

fn unbiased(source: &Source) -> Vec<Violation> {
    let selects = words(&source.code, "select!").filter(|(_, at)| {
        let body = source.code[at + "select!".len()..].trim_start();
        body.strip_prefix(['{', '(']).is_some_and(|b| !b.trim_start().starts_with("biased;"))
    });
    selects
        .map(|(line, _)| Violation::at(&source.path, line, "`select!` without `biased;` is nondeterministic"))
        .collect()
}

#[test]
fn ignored_test_gives_its_reason() {
    let ignored = |s: &'static Source| {
        words(&s.code, "#[ignore]").map(|(line, _)| Violation::at(&s.path, line, "say why this test is slow"))
    };
    assert_none(TREE.sources.iter().flat_map(ignored).collect());
}

#[test]
fn unbiased_select_is_found() {
    assert_eq!(unbiased(&source("x.rs", "fn f() { tokio::select! { a = b => {} } }")).len(), 1);
    assert_eq!(unbiased(&source("x.rs", "fn f() { select! { biased; a = b => {} } }")), []);
}
