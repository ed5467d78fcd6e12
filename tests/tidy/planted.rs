//! Checks that the patches in `simulations/planted`, which inject bugs for the simulator to find, still apply.

use crate::{Violation, assert_none, tree};
use std::fs;
use std::path::Path;

/// Returns, for each file in a patch, the lines that each hunk expects to find.
fn expected(patch: &str) -> Vec<(String, Vec<Vec<String>>)> {
    let mut files: Vec<(String, Vec<Vec<String>>)> = Vec::new();
    for line in patch.lines() {
        if let Some(path) = line.strip_prefix("--- a/") {
            files.push((path.to_owned(), Vec::new()));
        } else if let Some((_, hunks)) = files.last_mut() {
            match (line.as_bytes().first(), hunks.last_mut()) {
                (Some(b'@'), _) => hunks.push(Vec::new()),
                (Some(b' ' | b'-'), Some(hunk)) if !line.starts_with("---") => hunk.push(line[1..].to_owned()),
                _ => {}
            }
        }
    }
    files
}

#[test]
fn every_planted_bug_applies() {
    let dir = tree::root().join("simulations/planted");
    let mut violations = Vec::new();
    for entry in fs::read_dir(&dir).expect("list patches").map(|e| e.expect("read directory entry")) {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.ends_with(".patch") {
            continue;
        }
        let patch = fs::read_to_string(entry.path()).expect("read patch");
        let files = expected(&patch);
        if files.iter().all(|(_, hunks)| hunks.is_empty()) {
            violations.push(Violation::of(&name, "the patch is empty"));
        }
        for (path, hunks) in files {
            let source = fs::read_to_string(tree::root().join(Path::new(&path))).unwrap_or_default();
            let source: Vec<&str> = source.lines().collect();
            for hunk in hunks {
                let fits = source.windows(hunk.len().max(1)).any(|lines| lines.iter().zip(&hunk).all(|(a, b)| a == b));
                if !fits {
                    violations
                        .push(Violation::of(&name, format!("hunk does not apply to {path}: {}", hunk.join(" / "))));
                }
            }
        }
    }
    assert_none(violations);
}
