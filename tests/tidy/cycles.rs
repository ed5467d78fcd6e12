//! The top-level modules of the hub, the agent, the CLI and the projections must not form import cycles.

use crate::source::{tokens, words};
use crate::tree::{Source, TREE, source};
use crate::{Violation, assert_none};
use proc_macro2::{Ident, TokenStream, TokenTree};
use std::collections::BTreeSet;

/// A path in one top-level module that refers to another.
struct Import<'s> {
    from: &'s str,
    to: String,
    path: &'s str,
    line: usize,
}

/// Collects the first segment of each path that starts at the crate root. `depth` is the current module's nesting level.
fn root_segments(stream: TokenStream, depth: usize, found: &mut Vec<Ident>) {
    let tokens: Vec<TokenTree> = stream.into_iter().collect();
    let is = |token: &TokenTree, word: &str| matches!(token, TokenTree::Ident(ident) if ident == word);
    let is_colon = |token: &TokenTree| matches!(token, TokenTree::Punct(punct) if punct.as_char() == ':');
    for (at, token) in tokens.iter().enumerate() {
        let follows = |word: &str, count: usize| {
            let prefix = at.checked_sub(3 * count).map(|start| &tokens[start..at]);
            prefix.is_some_and(|prefix| prefix.chunks(3).all(|segment| is(&segment[0], word) && is_colon(&segment[1])))
        };
        let is_at_root = follows("crate", 1) || follows("super", depth);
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
                root_segments(group.stream(), depth + usize::from(is_module), found);
            }
            _ => {}
        }
    }
}

/// Reports every import that is part of a cycle, and every import that hides its module behind a re-export.
fn violations(sources: &[Source], root: &str) -> Vec<Violation> {
    let mut modules = BTreeSet::new();
    let mut imports = Vec::new();
    for source in sources {
        let Some(file) = source.path.strip_prefix(root).filter(|file| *file != "lib.rs") else { continue };
        let segments: Vec<&str> = file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
        let from = segments[0];
        let mut found = Vec::new();
        modules.insert(from);
        root_segments(tokens(&source.text), segments.len(), &mut found);
        let import = |to: &Ident| Import { from, to: to.to_string(), path: &source.path, line: to.span().start().line };
        imports.extend(found.iter().filter(|to| *to != from).map(import));
    }
    assert!(!modules.is_empty(), "no modules under {root}");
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
            format!("import `{to}` from its module, not from the crate root")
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
