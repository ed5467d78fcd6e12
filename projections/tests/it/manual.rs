//! Keeps the manual's page on attempts in step with the code. `UPDATE_REFERENCE=1` regenerates its diagram and its
//! table.

use forge_event::{AttemptLimit, Ending, RequeueReason};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../hub/docs/reference/attempts.md");
const STATES: &str = include_str!("../../src/scheduler/shards.rs");

fn diagram() -> String {
    let lines = STATES.split("//! ```").nth(1).expect("the module's documentation has a diagram");
    format!("```{}```\n", lines.replace("//! ", ""))
}

fn table() -> String {
    let mut table = String::from("| Ending | Meaning | Blame | Counts against | Paid by | Next attempt |\n");
    table += "|---|---|---|---|---|---|\n";
    for reason in RequeueReason::ALL {
        let Ending { meaning, blame, limit, payer, next } = reason.ending();
        let limit = match limit.fixed_count() {
            Some(count) => format!("{count} {limit}"),
            None if limit == AttemptLimit::Unlimited => limit.to_string(),
            None => format!("`{limit}`"),
        };
        table += &format!("| `{reason}` | {meaning} | {blame} | {limit} | {payer} | {next} |\n");
    }
    table
}

#[test]
fn manual_has_the_state_diagram_and_the_table_of_endings() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let mut sections: Vec<String> = page.split("<!-- generated -->\n").map(String::from).collect();
    assert_eq!(sections.len(), 5, "the page should have two generated sections");
    sections[1] = format!("\n{}\n", diagram());
    sections[3] = format!("\n{}\n", table());
    let expected = sections.join("<!-- generated -->\n");
    match std::env::var_os("UPDATE_REFERENCE") {
        Some(_) => std::fs::write(PAGE, expected).unwrap(),
        None => assert_eq!(page, expected, "regenerate the page with UPDATE_REFERENCE=1"),
    }
}
