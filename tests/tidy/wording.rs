//! Keeps sentences out of decisions, and CLI syntax out of what Python users and dashboard readers see.

use crate::source::tokens;
use crate::tree::TREE;
use crate::{Violation, assert_none};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// The code whose text can reach the log or any client.
const NEUTRAL: [&str; 16] = [
    "log/event/src/",
    "projections/src/",
    "projections/spec/src/",
    "projections/tasks/src/",
    "projections/adapters/src/",
    "hub/interfaces/api/src/",
    "hub/server/src/budget/",
    "hub/server/src/dispatcher/",
    "hub/server/src/ingress/routes/",
    "hub/server/src/planner/",
    "hub/server/src/storage/blobs/",
    "hub/agent/kernels/src/",
    "hub/agent/src/executors/",
    "hub/agent/src/runner/",
    "hub/dashboard/src/pages/failure.rs",
    "hub/dashboard/src/pages/explanation.rs",
];
/// This file may use CLI syntax, because its reference of problem codes is part of the manual.
const MANUAL: &str = "hub/interfaces/api/src/code.rs";
const TABLE: &str = "hub/interfaces/api/src/remedy";
/// The macros of log lines and the constructors of findings, which only a machine's owner reads.
const FOR_THE_OWNER: [&str; 6] = ["debug", "info", "warn", "error", "note", "warning"];
/// The files that check the agent's own settings. No client sees their messages.
const OWNERS_FILES: [&str; 3] = ["runner/cgroup.rs", "runner/container.rs", "runner/mode.rs"];

fn has_cli_syntax(text: &str) -> bool {
    let names_option = text.split(" --").skip(1).any(|rest| rest.starts_with(char::is_alphabetic));
    names_option || ["`--", "`forge ", "forge job ", "forge agent", "forge project "].iter().any(|s| text.contains(s))
}

/// Collects the literals outside attributes, log lines, findings and the CLI's column of the table of remedies.
fn literals(stream: TokenStream, is_wanted: bool, found: &mut Vec<(usize, String)>) {
    let mut before = String::new();
    for token in stream {
        match &token {
            TokenTree::Group(group) if before == "#" && group.delimiter() == Delimiter::Bracket => {}
            TokenTree::Group(_) if FOR_THE_OWNER.contains(&before.as_str()) => {}
            TokenTree::Group(group) if before == "row" => {
                let others = group.stream().into_iter().enumerate().filter(|(at, _)| *at != 2);
                literals(others.map(|(_, token)| token).collect(), true, found);
            }
            TokenTree::Group(group) => literals(group.stream(), is_wanted || before.starts_with("retry"), found),
            TokenTree::Literal(text) if is_wanted => found.push((text.span().start().line, text.to_string())),
            TokenTree::Punct(punct) if punct.as_char() == '!' => continue,
            _ => {}
        }
        before = if matches!(token, TokenTree::Group(_)) { String::new() } else { token.to_string() };
    }
}

#[test]
fn only_the_clis_column_of_the_remedies_has_cli_syntax() {
    let mut violations = Vec::new();
    for prefix in NEUTRAL {
        let sources: Vec<_> = TREE.sources.iter().filter(|source| source.path.starts_with(prefix)).collect();
        assert!(!sources.is_empty(), "{prefix} has moved");
        for source in sources.iter().filter(|source| source.path != MANUAL && !source.path.ends_with("tests.rs")) {
            if OWNERS_FILES.iter().any(|file| source.path.ends_with(file)) {
                continue;
            }
            let mut found = Vec::new();
            literals(tokens(&source.text), !source.path.starts_with(TABLE), &mut found);
            found.retain(|(_, text)| has_cli_syntax(text));
            violations.extend(
                found.iter().map(|(line, _)| Violation::at(&source.path, *line, format!("move this to {TABLE}.rs"))),
            );
        }
    }
    assert_none(violations);
}

#[test]
fn cli_syntax_is_found_in_the_other_columns() {
    let mut found = Vec::new();
    literals(tokens(r#"row!("pass `--a`", "forge job b", "c --d"); warn!("`--e`");"#), true, &mut found);
    assert_eq!(found.iter().filter(|(_, text)| has_cli_syntax(text)).count(), 2, "{found:?}");
}

#[test]
fn python_messages_name_no_cli_command() {
    let mut violations = Vec::new();
    for file in TREE.files.iter().filter(|file| file.path.starts_with("hub/python/forge_hub/")) {
        // Splitting at triple quotes yields code and docstrings in turn. Only the code is checked.
        let code = file.text.split("\"\"\"").step_by(2).flat_map(str::lines);
        let messages = code.filter(|line| line.contains('"') && !line.contains("re.compile"));
        violations.extend(messages.filter(|line| has_cli_syntax(line)).map(|line| Violation::of(&file.path, line)));
    }
    assert_none(violations);
}

#[test]
fn decisions_have_no_text_but_a_clients_note() {
    let readme = "log/event/README.md";
    let rows = TREE.file(readme).expect("the format is described").text.lines();
    let decisions = rows.filter_map(|row| row.split_once("| D |"));
    let with_text =
        decisions.filter(|(_, rest)| rest.split('|').next().is_some_and(|fields| fields.contains("string")));
    let names: Vec<&str> = with_text.filter_map(|(start, _)| start.split_whitespace().last()).collect();
    assert_eq!(names, ["job.cancelled"]);
}
