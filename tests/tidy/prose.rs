//! Rules for documentation and file size.

use crate::tree::{TREE, root};
use crate::{Violation, assert_none};

/// Longer files should be split.
const LINES_WANTED_MAX: usize = 500;
/// Longer files must be split.
const LINES_MAX: usize = 700;
/// A crate README fits on one page. Rationale belongs in `DECISIONS.md`, and manuals in `hub/docs`.
const README_WORDS_MAX: usize = 600;

#[test]
fn source_files_are_not_too_long() {
    let mut violations = Vec::new();
    for source in &TREE.sources {
        let lines = source.text.lines().count();
        if lines > LINES_MAX {
            violations.push(Violation::of(&source.path, format!("{lines} lines exceed the limit of {LINES_MAX}")));
        } else if lines > LINES_WANTED_MAX {
            println!("{}: {lines} lines; consider splitting it", source.path);
        }
    }
    assert_none(violations);
}

#[test]
fn every_source_file_starts_with_a_module_doc() {
    let has_doc = |text: &str| text.lines().find(|l| !l.trim().is_empty()).is_some_and(|l| l.starts_with("//! "));
    let without = TREE.sources.iter().filter(|s| !s.path.contains("/fixtures/") && !has_doc(&s.text));
    assert_none(without.map(|s| Violation::at(&s.path, 1, "missing module doc comment (`//! …`)")).collect());
}

#[test]
fn every_crate_has_a_one_page_readme() {
    let mut violations = Vec::new();
    for dir in &TREE.crates {
        let path = format!("{dir}/README.md");
        match TREE.file(&path).map(|file| file.text.split_whitespace().count()) {
            None => violations.push(Violation::of(&path, "is missing")),
            // These READMEs are references, for the event and file formats and for the agent protocol.
            Some(_) if dir == "log/event" || dir == "hub/interfaces/protocol" => {}
            Some(words) if words > README_WORDS_MAX => {
                violations.push(Violation::of(&path, format!("{words} words exceed the limit of {README_WORDS_MAX}")));
            }
            Some(_) => {}
        }
    }
    assert_none(violations);
}

#[test]
fn root_readme_shows_the_quick_start_commands() {
    let Some(file) = TREE.file("README.md") else { return assert_none(vec![Violation::of("README.md", "is missing")]) };
    let commands = ["cargo run -- demo", "cargo test --workspace"];
    let first_screen: Vec<&str> = file.text.lines().take(40).collect();
    let missing = commands.iter().filter(|c| !first_screen.iter().any(|l| l.contains(**c)));
    assert_none(missing.map(|c| Violation::of("README.md", format!("`{c}` is not in the first 40 lines"))).collect());
}

#[test]
fn every_shared_resource_names_a_test() {
    let page = TREE.file("hub/docs/reference/shared-resources.md").expect("the page exists");
    let mut violations = Vec::new();
    for (at, line) in page.text.lines().enumerate() {
        if !line.starts_with("| ") || line.ends_with("| Test |") {
            continue;
        }
        let name = line.rsplit('`').nth(1).unwrap_or("NAME");
        let signature = format!("fn {name}()");
        if !TREE.sources.iter().any(|source| source.text.contains(&signature)) {
            violations.push(Violation::at(&page.path, at + 1, format!("there is no test `{name}`")));
        }
    }
    assert_none(violations);
}

#[test]
fn relative_links_resolve() {
    let mut violations = Vec::new();
    for file in TREE.files.iter().filter(|f| f.path.ends_with(".md")) {
        let dir = root().join(&file.path);
        let dir = dir.parent().expect("files have a parent directory");
        for (at, line) in file.text.lines().enumerate() {
            for (start, _) in line.match_indices("](") {
                let target = line[start + 2..].split([')', '#', ' ']).next().unwrap_or_default();
                let local = !target.is_empty() && !target.contains("://") && !target.starts_with('/');
                if local && !dir.join(target).exists() {
                    violations.push(Violation::at(&file.path, at + 1, format!("broken link to {target}")));
                }
            }
        }
    }
    assert_none(violations);
}

#[test]
fn no_file_contains_machine_specific_settings() {
    // Built at run time, so that this file does not match itself.
    let prefixes: Vec<String> = ["home", "root", "work", "Users"].iter().map(|f| format!("/{f}/")).collect();
    let mut violations = Vec::new();
    for file in &TREE.files {
        for (at, line) in file.text.lines().enumerate() {
            for prefix in &prefixes {
                let starts_path = line.match_indices(prefix.as_str()).any(|(p, _)| {
                    let before = line[..p].chars().next_back();
                    before
                        .is_none_or(|c| !(c.is_alphanumeric() || matches!(c, '/' | '_' | '-' | '.' | '}' | '$' | ')')))
                });
                if starts_path {
                    violations.push(Violation::at(&file.path, at + 1, format!("machine-specific path ({prefix}…)")));
                }
            }
            for host in ["index-url", "extra-index", "replace-with", "registry-index"] {
                let overrides = line.contains(host) && file.path != "tests/tidy/prose.rs";
                if overrides {
                    violations.push(Violation::at(
                        &file.path,
                        at + 1,
                        format!("overrides the package registry (`{host}`)"),
                    ));
                }
            }
        }
    }
    assert_none(violations);
}
