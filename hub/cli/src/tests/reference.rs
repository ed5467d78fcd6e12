//! Checks that the generated tables in `hub/docs/reference/` match the code.
//!
//! Regenerate them with `UPDATE_REFERENCE=1 cargo test -p forge-cli reference`.

use crate::commands::args::Cli;
use crate::terminal::fail::{self, Failure};
use clap::CommandFactory;
use forge_api::{Code, Problem};
use forge_spec::fields::{Field, Kind, Presence, Type};
use std::fmt::Write;
use std::path::Path;

/// Asserts that the text between `<!-- generated -->` and `<!-- end -->` in `file` equals `table`.
pub(super) fn check(file: &str, table: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference").join(file);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let (start, rest) =
        text.split_once("<!-- generated -->\n").unwrap_or_else(|| panic!("{file} has no `<!-- generated -->` marker"));
    let (_, end) = rest.split_once("<!-- end -->").unwrap_or_else(|| panic!("{file} has no `<!-- end -->` marker"));
    let current = format!("{start}<!-- generated -->\n{table}<!-- end -->{end}");
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(&path, &current).expect("failed to write the reference");
    }
    let known = std::fs::read_to_string(&path).expect("failed to read the reference");
    let differing = known.lines().zip(current.lines()).find(|(known, current)| known != current);
    assert!(
        known == current,
        "{file} is out of date; rerun this test with UPDATE_REFERENCE=1. First difference: {differing:?}"
    );
}

#[test]
fn problem_codes_are_up_to_date() {
    let mut table = String::from("| Code | HTTP status | Exit code | Description |\n|---|---|---|---|\n");
    for code in Code::ALL {
        let exit = Failure::from(Problem::new(*code, "")).exit;
        let retry = if code.retryable() { " ↻" } else { "" };
        let name = code.name();
        writeln!(table, "| [`{name}`](#{name}){retry} | {} | {exit} | {} |", code.status(), code.title())
            .expect("a string");
    }
    table.push_str("\n## Causes and remedies\n");
    for code in Code::ALL {
        write!(table, "\n### {}\n\n> {}\n\n{}\n", code.name(), code.example(), code.page()).expect("a string");
    }
    check("errors.md", &table);
}

#[test]
fn exit_codes_are_up_to_date() {
    let codes = [
        (0, "Success"),
        (fail::OTHER, "Other error"),
        (fail::USAGE, "Invalid usage, or the hub rejected the request as malformed"),
        (fail::JOB_FAILED, "The job failed"),
        (fail::JOB_CANCELLED, "The job was cancelled"),
        (fail::NOT_FOUND, "Not found"),
        (fail::AUTH, "The API key is missing, invalid, or lacks a required scope"),
        (fail::CONFLICT, "The request conflicts with the current state, as when a job has not finished"),
        (fail::UNAVAILABLE, "The hub is unreachable or overloaded; retry later"),
        (
            fail::VERIFICATION,
            "Verification failed: of the log, a backup or the demo; or the job's results have been recalled",
        ),
        (fail::PARTLY_VERIFIED, "Log verification found no fault, but another release has to verify some events"),
        (fail::DEGRADED, "`forge cluster status`: the cluster works, but a node or a link needs attention"),
        (fail::STORAGE_FAILED, "A node's storage failed; see stderr for recovery steps"),
        (fail::OUT_OF_MEMORY, "The program of `forge run` ran out of memory"),
        (fail::TIMED_OUT, "`--timeout` expired, or the program of `forge run` exceeded its time limit"),
        (fail::RUN_FAILED, "`forge run` without `--each` failed for a reason other than its program's exit"),
        (fail::NOT_STARTED, "No agent could start the program of `forge run`"),
        (fail::INTERRUPTED, "Interrupted by Ctrl-C"),
    ];
    let mut text = String::from("## Exit codes\n\n| Code | Meaning |\n|---|---|\n");
    codes.iter().for_each(|(code, meaning)| writeln!(text, "| {code} | {meaning} |").expect("a string"));
    text.push_str("\n## Commands\n\n| Command | Description |\n|---|---|\n");
    let mut command = crate::commands::stability::mark(Cli::command());
    command.build();
    commands(&command, "", &mut text);
    check("cli.md", &text);
}

/// Writes a row with the usage and description of each leaf command.
fn commands(command: &clap::Command, path: &str, out: &mut String) {
    for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set() && verb.get_name() != "help") {
        let path = format!("{path}{} ", verb.get_name());
        if verb.has_subcommands() {
            commands(verb, &path, out);
            continue;
        }
        let mut usage = path.trim_end().to_string();
        for argument in verb.get_positionals() {
            let name = argument.get_value_names().and_then(|names| names.first()).map(ToString::to_string);
            let name = name.unwrap_or_else(|| argument.get_id().to_string()).to_uppercase();
            let many = if argument.get_num_args().is_some_and(|count| count.max_values() > 1) { "…" } else { "" };
            usage += &if argument.is_required_set() { format!(" {name}{many}") } else { format!(" [{name}{many}]") };
        }
        let about = verb.get_about().map(ToString::to_string).unwrap_or_default().replace('|', "\\|");
        writeln!(out, "| `{usage}` | {about} |").expect("a string");
    }
}

#[test]
fn endpoints_are_up_to_date() {
    let description = forge_hub::ingress::openapi();
    let mut table = String::from("| Request | Permission | Description |\n|---|---|---|\n");
    for (path, methods) in description["paths"].as_object().expect("the description has paths") {
        for (method, operation) in methods.as_object().expect("a path has methods") {
            if operation["x-stability"] == "internal" {
                continue;
            }
            let permission = operation["x-permission"].as_str().unwrap_or_default();
            let summary = operation["summary"].as_str().unwrap_or_default();
            let method = method.to_uppercase();
            writeln!(table, "| `{method} {path}` | {permission} | {summary} |").expect("a string");
        }
    }
    check("rest.md", &table);
}

#[test]
fn permissions_are_up_to_date() {
    use forge_event::{Credential, Permission, Reach, Scope, UserRole};
    let mut table = String::from(
        "| Permission | Allows a key to | Member | Administrator | Operator | Provider | Auditor | Scope |\n",
    );
    table += "|---|---|---|---|---|---|---|---|\n";
    let credentials = [
        Credential::User(UserRole::Member, &Scope::OF_PROJECT),
        Credential::User(UserRole::Admin, &Scope::OF_PROJECT),
        Credential::User(UserRole::Admin, &Scope::ALL),
        Credential::Provider,
    ];
    for permission in Permission::ALL {
        let cells = credentials.map(|credential| match credential.reach(permission) {
            Reach::Nothing => "",
            Reach::Own => "own",
            Reach::Everything => "yes",
        });
        let scopes = Vec::from_iter(permission.scopes().map(|scope| format!("`{scope}`"))).join(" or ");
        let is_granted = Credential::User(UserRole::Member, &Scope::OF_AUDITOR).may(permission);
        let auditor = if is_granted && permission.is_for_auditors() { "yes" } else { "" };
        writeln!(table, "| {permission} | {} | {} | {auditor} | {scopes} |", permission.action(), cells.join(" | "))
            .expect("a string");
    }
    check("permissions.md", &table);
}

#[test]
fn job_specs_are_up_to_date() {
    let mut text = String::new();
    forge_adapters::descriptions().iter().for_each(|kind| describe(kind, &mut text));
    check("jobs.md", &text);
}

fn describe(kind: &Kind, out: &mut String) {
    let example = serde_json::to_string(&kind.example).expect("the example is JSON");
    let digest = kind.example.to_string().find("blake3:").map(|at| kind.example.to_string()[at..at + 71].to_string());
    let example = digest.map_or(example.clone(), |digest| example.replace(&digest, "blake3:…"));
    writeln!(out, "## {}\n\n{}\n\n```json\n{example}\n```\n", kind.name, kind.summary).expect("a string");
    out.push_str("| Field | Type | Unit | Default | Limits | Description |\n|---|---|---|---|---|---|\n");
    kind.fields.iter().for_each(|field| row(field, "", None, out));
    let Some(first) = kind.variants.first() else { return out.push('\n') };
    let object = dotted(first.object);
    let selector = dotted(first.selector);
    writeln!(out, "\nFields of `{object}`, which depend on `{selector}`:\n").expect("a string");
    let explained = kind.variants.iter().filter(|variant| !variant.summary.is_empty());
    explained.for_each(|variant| writeln!(out, "- `{}`: {}", variant.value, variant.summary).expect("a string"));
    writeln!(
        out,
        "\n| Field | `{selector}` | Type | Unit | Default | Limits | Description |\n|---|---|---|---|---|---|---|"
    )
    .expect("a string");
    // Fields shared by several variants are merged into one row.
    let mut rows: Vec<(String, Vec<&str>, &Field)> = Vec::new();
    for variant in &kind.variants {
        for field in &variant.fields {
            let mut text = String::new();
            row(field, "", None, &mut text);
            match rows.iter_mut().find(|(known, ..)| *known == text) {
                Some((_, values, _)) => values.push(variant.value),
                None => rows.push((text, vec![variant.value], field)),
            }
        }
    }
    rows.iter().for_each(|(_, values, field)| row(field, "", Some(&values.join(", ")), out));
    out.push('\n');
}

/// Converts a JSON pointer such as `/video/args` to `video.args`.
fn dotted(pointer: &str) -> String {
    pointer.trim_start_matches('/').replace('/', ".")
}

fn row(field: &Field, object: &str, variants: Option<&str>, out: &mut String) {
    let name = format!("{object}{}", field.name);
    let (kind, limits) = type_and_limits(&field.value);
    let default = match &field.presence {
        Presence::Required => "required".into(),
        Presence::Optional => String::new(),
        Presence::Default(default) => format!("`{default}`"),
    };
    let variants = variants.map(|values| format!(" {values} |")).unwrap_or_default();
    writeln!(out, "| `{name}` |{variants} {kind} | {} | {default} | {limits} | {} |", field.unit, field.description)
        .expect("a string");
    inner_rows(&field.value, &name, out);
}

fn inner_rows(value: &Type, name: &str, out: &mut String) {
    match value {
        Type::Object(fields) | Type::Choice(fields) => {
            fields.iter().for_each(|field| row(field, &format!("{name}."), None, out))
        }
        Type::List(items, _) => inner_rows(items, &format!("{name}[]"), out),
        Type::AnyOf(types) => types.iter().for_each(|value| inner_rows(value, name, out)),
        _ => {}
    }
}

fn type_and_limits(value: &Type) -> (String, String) {
    let plain = |name: &str| (name.to_string(), String::new());
    match value {
        Type::Integer(range) => ("integer".into(), format!("{} to {}", range.start(), range.end())),
        Type::Seed => ("integer or string".into(), "64 bits".into()),
        Type::Number { min, max, above } => {
            let limits = match (min.is_finite(), max.is_finite()) {
                (false, false) => String::new(),
                (true, false) if *above => format!("> {min}"),
                (true, false) => format!("≥ {min}"),
                (_, _) if *above => format!("> {min}, ≤ {max}"),
                (_, _) => format!("{min} to {max}"),
            };
            ("number".into(), limits)
        }
        Type::Boolean => plain("boolean"),
        Type::String | Type::Formatted(_) => plain("string"),
        Type::Enum(words) => {
            (words.iter().map(|word| format!("`{word}`")).collect::<Vec<_>>().join(" "), String::new())
        }
        Type::Blob => plain("blob"),
        Type::File => plain("blob or volume file"),
        Type::List(items, count) => {
            let (kind, limits) = type_and_limits(items);
            let items = match (*count.start(), *count.end()) {
                (start, usize::MAX) => format!("at least {start} items"),
                (start, end) if start == end => format!("{end} items"),
                (0, end) => format!("up to {end} items"),
                (start, end) => format!("{start} to {end} items"),
            };
            (format!("list of {kind}"), if limits.is_empty() { items } else { format!("{items}, each {limits}") })
        }
        Type::Object(_) | Type::Choice(_) | Type::Variants | Type::Map(_) => plain("object"),
        Type::AnyOf(types) => {
            let (mut kinds, mut limits): (Vec<String>, Vec<String>) = types.iter().map(type_and_limits).unzip();
            kinds.dedup();
            limits.retain(|limits| !limits.is_empty());
            (kinds.join(" or "), limits.join("; "))
        }
    }
}
