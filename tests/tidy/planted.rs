//! Checks that the patches in `simulations/planted` still apply.

use crate::tree::TREE;
use crate::{Violation, assert_none};
use std::collections::BTreeMap;

/// Returns the lines of a hunk before it is applied, for the sign `-`, or afterwards, for `+`.
fn side(hunk: &str, sign: char) -> String {
    let lines = hunk.lines().skip(1).filter_map(|line| line.strip_prefix([' ', sign]));
    lines.flat_map(|line| ["\n", line]).chain(["\n"]).collect()
}

/// Applies a patch on top of the files that are already `patched`, and returns a violation for each hunk that does not fit.
fn apply(patch_path: &str, patch: &str, patched: &mut BTreeMap<String, String>) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (path, hunks) in patch.split("\n--- a/").skip(1).filter_map(|file| file.split_once('\n')) {
        let text =
            patched.entry(path.to_owned()).or_insert_with(|| TREE.file(path).map_or("", |file| &file.text).to_owned());
        for hunk in hunks.split("\n@@").skip(1) {
            let before = side(hunk, '-');
            if text.matches(&before).count() != 1 {
                violations.push(Violation::of(patch_path, format!("expected exactly once in {path}:{before}")));
            }
            *text = text.replace(&before, &side(hunk, '+'));
        }
    }
    violations
}

#[test]
fn every_planted_bug_applies() {
    let mut patched = BTreeMap::new();
    let mut violations = Vec::new();
    for patch in &TREE.files {
        let name = patch.path.strip_prefix("simulations/planted/").and_then(|name| name.strip_suffix(".patch"));
        let Some(name) = name else { continue };
        for wanted in ["# Caught by: ", "# Seed: ", &format!("planted::is(\"{name}\")")] {
            if !patch.text.contains(wanted) {
                violations.push(Violation::of(&patch.path, format!("`{wanted}` is missing")));
            }
        }
        violations.extend(apply(&patch.path, &patch.text, &mut patched));
    }
    assert!(!patched.is_empty(), "no patches were found");
    assert_none(violations);
}
