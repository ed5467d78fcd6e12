//! The server has one way in, `submission`, and one way out, `records`. A REST handler only calls them.

use crate::source::words;
use crate::tree::{Source, TREE, source};
use crate::{Violation, assert_none};

const SERVER: &str = "hub/server/src/";

/// Words that must not appear in the code of some parts of the server.
struct Ban {
    parts: &'static [&'static str],
    words: &'static [&'static str],
    fix: &'static str,
}

const BANS: [Ban; 3] = [
    Ban {
        parts: &["bodies/", "ingress/", "planner/", "retention.rs", "submission/"],
        words: &["retired", "RetiredJob", "may_be_retired", "read_jobs", "reinstate"],
        fix: "ask `records`, which hides whether a job has retired",
    },
    // A handler may pass the registry on, but may not look up an adapter in it.
    Ban {
        parts: &["ingress/routes/"],
        words: &["scheduler", "Explainer", "forge_adapters", "forge_tasks", "adapter", ".newest("],
        fix: "move the query to `records` or `bodies`",
    },
    Ban { parts: &["ingress/"], words: &["JobSubmitted", "TasksAdded"], fix: "work enters only through `submission`" },
];

fn violations(source: &Source) -> Vec<Violation> {
    let Some(file) = source.path.strip_prefix(SERVER) else { return Vec::new() };
    let mut found = Vec::new();
    for ban in BANS.iter().filter(|ban| ban.parts.iter().any(|part| file.starts_with(part))) {
        for word in ban.words {
            for (line, _) in words(&source.shipped, word) {
                found.push(Violation::at(&source.path, line, format!("`{word}` does not belong here; {}", ban.fix)));
            }
        }
    }
    if file.starts_with("ingress/routes/") && !file.ends_with("/mod.rs") && !source.code.contains("utoipa::path") {
        found.push(Violation::of(&source.path, "this file serves no route"));
    }
    found
}

#[test]
fn server_keeps_its_layers_apart() {
    for part in BANS.iter().flat_map(|ban| ban.parts) {
        let path = format!("{SERVER}{part}");
        assert!(TREE.sources.iter().any(|source| source.path.starts_with(&path)), "{path} has moved");
    }
    assert_none(TREE.sources.iter().flat_map(violations).collect());
}

#[test]
fn shortcuts_are_found_only_where_they_are_banned() {
    let text = "fn f() { hub.retired(); world.scheduler.work(id); TasksAdded { job }; }";
    let count = |file| violations(&source(&format!("{SERVER}{file}"), text)).len();
    assert_eq!(["ingress/routes/x.rs", "planner/x.rs", "records/x.rs"].map(count), [4, 1, 0]);
}
