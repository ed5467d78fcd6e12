//! The top-level modules of the hub, the agent, the CLI and the projections must not form import cycles. Nor may the
//! folders of the rules, which also keep the two execution models apart.

use crate::source::{tokens, words};
use crate::tree::{Source, TREE, source};
use crate::{Violation, assert_none};
use proc_macro2::{Ident, TokenStream, TokenTree};
use std::collections::BTreeSet;

const RULES: &str = "projections/src/rules/";

/// A path in one child of a module that refers to another.
struct Import<'s> {
    from: &'s str,
    to: String,
    path: &'s str,
    line: usize,
}

/// Collects the segment that follows the module `root` in each path that leads through it. `root` is an absolute path,
/// such as `["crate", "rules"]`, and `depth` is how far below it the current module is.
fn root_segments(stream: TokenStream, root: &[&str], depth: usize, found: &mut Vec<Ident>) {
    let tokens: Vec<TokenTree> = stream.into_iter().collect();
    let is = |token: &TokenTree, word: &str| matches!(token, TokenTree::Ident(ident) if ident == word);
    let is_colon = |token: &TokenTree| matches!(token, TokenTree::Punct(punct) if punct.as_char() == ':');
    for (at, token) in tokens.iter().enumerate() {
        let follows = |path: &[&str]| {
            // Each segment is three tokens: its name and two colons.
            let Some(start) = at.checked_sub(3 * path.len()) else { return false };
            let is_whole_path = start < 3 || !is(&tokens[start - 3], "super");
            let mut segments = tokens[start..at].chunks(3).zip(path);
            is_whole_path && segments.all(|(segment, name)| is(&segment[0], name) && is_colon(&segment[1]))
        };
        let is_at_root = !is(token, "super") && (follows(root) || follows(&vec!["super"; depth]));
        match token {
            TokenTree::Ident(ident) if is_at_root => found.push(ident.clone()),
            TokenTree::Group(group) if is_at_root => {
                let items: Vec<TokenTree> = group.stream().into_iter().collect();
                for item in items.split(|token| matches!(token, TokenTree::Punct(punct) if punct.as_char() == ',')) {
                    if let Some(TokenTree::Ident(ident)) = item.first() {
                        found.push(ident.clone());
                    }
                }
            }
            TokenTree::Group(group) => {
                let is_module = at >= 2 && is(&tokens[at - 2], "mod");
                root_segments(group.stream(), root, depth + usize::from(is_module), found);
            }
            _ => {}
        }
    }
}

/// Returns the children of the module whose folder is `root`, and their imports of one another.
fn imports<'s>(sources: &'s [Source], root: &str) -> (BTreeSet<&'s str>, Vec<Import<'s>>) {
    let (_, below_crate) = root.split_once("src/").expect("the folder is in a crate");
    let root_path = Vec::from_iter(["crate"].into_iter().chain(below_crate.split_terminator('/')));
    let mut modules = BTreeSet::new();
    let mut imports = Vec::new();
    for source in sources {
        let Some(file) = source.path.strip_prefix(root).filter(|file| !["lib.rs", "mod.rs"].contains(file)) else {
            continue;
        };
        let segments: Vec<&str> = file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
        let from = segments[0];
        let mut found = Vec::new();
        modules.insert(from);
        root_segments(tokens(&source.text), &root_path, segments.len(), &mut found);
        let import = |to: &Ident| Import { from, to: to.to_string(), path: &source.path, line: to.span().start().line };
        imports.extend(found.iter().filter(|to| *to != from).map(import));
    }
    assert!(!modules.is_empty(), "no modules under {root}");
    (modules, imports)
}

/// Reports every import that is part of a cycle, and every import that hides its module behind a re-export.
fn violations(sources: &[Source], root: &str) -> Vec<Violation> {
    let (mut modules, imports) = imports(sources, root);
    // Modules that the crate re-exports from `forge-contract` count as its own.
    let library = sources.iter().find(|source| source.path == format!("{root}lib.rs"));
    let shared = library.and_then(|source| source.text.split_once("pub use forge_contract::{")?.1.split_once('}'));
    modules.extend(shared.into_iter().flat_map(|(names, _)| names.split(',').map(str::trim)));
    let reaches = |start: &str, target: &str| {
        let mut seen = BTreeSet::new();
        let mut pending = vec![start];
        while let Some(module) = pending.pop() {
            let next = imports.iter().filter(|import| import.from == module).map(|import| import.to.as_str());
            pending.extend(next.filter(|next| seen.insert(*next)));
        }
        seen.contains(target)
    };
    let check = |Import { from, to, path, line }: &Import<'_>| {
        let message = if modules.contains(to.as_str()) {
            reaches(to, from).then(|| format!("import cycle: `{from}` imports `{to}`, which depends on `{from}`"))?
        } else {
            format!("import `{to}` from its module, not from a re-export")
        };
        Some(Violation::at(path, *line, message))
    };
    imports.iter().filter_map(check).collect()
}

#[test]
fn cli_modules_are_acyclic() {
    assert_none(violations(&TREE.sources, "hub/cli/src/"));
}

#[test]
fn agent_modules_are_acyclic() {
    assert_none(violations(&TREE.sources, "hub/agent/src/"));
}

#[test]
fn hub_modules_are_acyclic() {
    assert_none(violations(&TREE.sources, "hub/server/src/"));
}

/// The rules must not use the wording of messages. The test for cycles already stops them from importing it through
/// `explain`. This one stops them from importing it directly from `forge_contract`.
#[test]
fn rules_do_not_import_messages() {
    let sources = TREE.of_crate("projections").filter(|source| !source.path.contains("/explain/"));
    let importers = sources.filter(|source| words(&source.shipped, "forge_contract::message").next().is_some());
    assert_none(importers.map(|source| Violation::of(&source.path, "a decision must not depend on wording")).collect());
}

#[test]
fn projection_modules_are_acyclic() {
    assert_none(violations(&TREE.sources, "projections/src/"));
}

/// The files of one folder may import each other. A cycle that leaves a folder passes through a parent folder, so it is
/// enough to check those.
#[test]
fn no_cycle_crosses_a_folder_of_the_rules() {
    let parent_of = |path: &'static str| &path[..path.trim_end_matches('/').rfind('/').map_or(0, |slash| slash + 1)];
    let grandparents = TREE.sources.iter().map(|source| parent_of(parent_of(&source.path)));
    let parent_folders: BTreeSet<&str> = grandparents.filter(|folder| folder.starts_with(RULES)).collect();
    assert!(parent_folders.contains(RULES), "the rules have no folders");
    assert_none(parent_folders.into_iter().flat_map(|folder| violations(&TREE.sources, folder)).collect());
}

#[test]
fn execution_models_meet_only_in_one_module() {
    let allowed = |from: &str| match from {
        "lifecycle" => Some(&["execution", "base"][..]),
        "execution" => Some(&["builtin", "tasks", "base"][..]),
        "builtin" | "tasks" => Some(&["base"][..]),
        "base" => Some(&[][..]),
        _ => None,
    };
    let (_, imports) = imports(&TREE.sources, RULES);
    let mut violations = Vec::new();
    for Import { from, to, path, line } in imports {
        if allowed(from).is_some_and(|allowed| !allowed.contains(&to.as_str())) {
            violations.push(Violation::at(path, line, format!("`{from}` must not import `{to}`")));
        }
    }
    assert_none(violations);
}

#[test]
fn cycle_between_nested_folders_is_detected() {
    let sources = [
        source("src/rules/a/x.rs", "use super::y;\nuse crate::rules::b::z;"),
        source("src/rules/b/z.rs", "use super::super::super::world;\nfn f() { super::super::a::x::g() }"),
    ];
    let found = violations(&sources, "src/rules/");
    let found: Vec<String> = found.iter().map(|v| format!("{}:{}", v.path, v.line)).collect();
    assert_eq!(found, ["src/rules/a/x.rs:2", "src/rules/b/z.rs:2"]);
}

#[test]
fn cycles_and_root_reexports_are_detected() {
    let sources = [
        source("src/a.rs", "use crate::{leaf::X, b::{Y, Z}};"),
        source("src/b/inner.rs", "use super::Sibling;\nfn f() { super::super::c::g() }"),
        source("src/c/mod.rs", "mod inline { use super::Parent;\n\nuse crate::a; }"),
        source("src/leaf.rs", "// crate::a\npub(crate) use crate::Reexport;"),
    ];
    let found: Vec<String> = violations(&sources, "src/").iter().map(|v| format!("{}:{}", v.path, v.line)).collect();
    assert_eq!(found, ["src/a.rs:1", "src/b/inner.rs:2", "src/c/mod.rs:3", "src/leaf.rs:2"]);
}
