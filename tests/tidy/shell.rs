//! Rules that keep simulations reproducible and queues bounded.

use crate::source::words;
use crate::tree::{Source, TREE, source};
use crate::{Violation, assert_none};

/// The only file in the hub that may read the system's time and randomness. The simulator substitutes its own.
const CLOCK: &str = "hub/server/src/clock.rs";

/// Reports every use of `word` outside tests.
fn uses(sources: &[&Source], word: &str, what: &str) -> Vec<Violation> {
    let found = |s: &&Source| -> Vec<Violation> {
        words(&s.shipped, word).map(|(line, _)| Violation::at(&s.path, line, format!("`{word}`: {what}"))).collect()
    };
    sources.iter().flat_map(found).collect()
}

fn all() -> Vec<&'static Source> {
    TREE.sources.iter().collect()
}

#[test]
fn every_channel_is_bounded() {
    let mut violations = uses(&all(), "unbounded_channel", "channels must be bounded");
    violations.extend(uses(&all(), "mpsc::unbounded", "channels must be bounded"));
    assert_none(violations);
}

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
fn only_the_clock_reads_time_and_randomness() {
    let others = |s: &&Source| TREE.crate_of(&s.path) == "hub/server" && s.path != CLOCK;
    let sources: Vec<&Source> = TREE.sources.iter().filter(others).collect();
    let mut violations = Vec::new();
    for word in ["SystemTime", "UNIX_EPOCH", "rand::", "getrandom", "OsRng", "jiff::Timestamp::now", "Zoned::now"] {
        violations.extend(uses(&sources, word, "only hub/server/src/clock.rs may use it"));
    }
    // The simulator controls Tokio's clock, but not the standard library's.
    for source in sources {
        let std_instant = words(&source.shipped, "Instant::now").filter(|_| imports_std_instant(&source.shipped));
        violations.extend(std_instant.map(|(line, _)| {
            Violation::at(&source.path, line, "use `tokio::time::Instant` instead of `std::time::Instant`")
        }));
    }
    assert_none(violations);
}

/// Returns whether `Instant` refers to the standard library's type in this code.
fn imports_std_instant(code: &str) -> bool {
    let imports = code.split(';').filter(|s| s.contains("std::time::"));
    imports.into_iter().any(|s| words(s, "Instant").next().is_some())
}

#[test]
fn no_test_is_ignored() {
    let ignored = |s: &'static Source| {
        words(&s.code, "#[ignore").map(|(line, _)| Violation::at(&s.path, line, "tests must not be ignored"))
    };
    assert_none(TREE.sources.iter().flat_map(ignored).collect());
}

#[test]
fn rules_detect_violations() {
    let bad = source(
        "hub/server/src/x.rs",
        "//! X\nuse std::time::{Duration, Instant};\nfn f() { tokio::select! { a = b => {} } Instant::now(); c.unwrap() }\n\
         #[cfg(test)]\nmod tests { fn g() { d.unwrap() } }\n",
    );
    assert_eq!(unbiased(&bad).len(), 1);
    assert!(imports_std_instant(&bad.shipped));
    let found = uses(&[&bad], ".unwrap()", "");
    assert_eq!((found.len(), found[0].line), (1, 3));
    let good = source("hub/server/src/y.rs", "use tokio::time::Instant; fn f() { select! { biased; a = b => {} } }");
    assert!(unbiased(&good).is_empty() && !imports_std_instant(&good.shipped));
}
