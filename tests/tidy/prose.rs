//! Rules for documentation: that it exists, and that its links and references lead somewhere.

use crate::tree::{TREE, root};
use crate::{Violation, assert_none};

#[test]
fn every_source_file_starts_with_a_module_doc() {
    let has_doc = |text: &str| text.lines().find(|l| !l.trim().is_empty()).is_some_and(|l| l.starts_with("//! "));
    let without = TREE.sources.iter().filter(|s| !s.path.contains("/fixtures/") && !has_doc(&s.text));
    assert_none(without.map(|s| Violation::at(&s.path, 1, "missing module doc comment (`//! …`)")).collect());
}

#[test]
fn every_crate_has_a_readme() {
    let readmes = TREE.crates.iter().map(|dir| format!("{dir}/README.md"));
    let missing = readmes.filter(|path| TREE.file(path).is_none());
    assert_none(missing.map(|path| Violation::of(&path, "is missing")).collect());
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

/// A check that nobody runs soon stops working.
#[test]
fn every_full_check_is_scheduled_or_a_step_of_the_release() {
    let text_of = |path| &TREE.file(path).expect("the file exists").text;
    let (_, rest) = text_of(".ci/full").split_once("correctness=(").expect("the script lists its parts");
    let (parts, _) = rest.split_once(')').expect("the list ends");
    let list_items = text_of(".github/workflows/full.yml").lines().filter_map(|line| line.trim().strip_prefix("- "));
    let scheduled = Vec::from_iter(list_items.filter(|item| !item.contains(':')).flat_map(str::split_whitespace));
    let (_, release_steps) =
        text_of("hub/docs/contributing.md").split_once("## Making a release").expect("the guide has this section");

    // `standard` is `.ci/run`, which every change has to pass.
    let is_run = |part: &&str| {
        *part == "standard" || scheduled.contains(part) || release_steps.contains(&format!("`.ci/full {part}`"))
    };
    let forgotten = parts.split_whitespace().filter(|part| !is_run(part));
    assert_none(forgotten.map(|part| Violation::of(".ci/full", format!("nothing runs the part `{part}`"))).collect());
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
