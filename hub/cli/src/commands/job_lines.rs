//! A job as people read it: what was submitted, how far it is, and what it cost.

use crate::moment::now;
use crate::output::{self, Column, Format, column, fields, text, wide, wide_fields};
use crate::spec_arguments;
use forge_api::csv;
use forge_api::job::Job;
use forge_api::readable::{about, ago, counted, credits, span};
use forge_api::summary::grouped;
use forge_api::text::time;
use forge_event::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

/// Parameters are wrapped after this many characters.
const WIDTH: usize = 100;
/// Field that [`print`] adds: milliseconds from the submission until the end, or until now.
const ELAPSED: &str = "elapsed_ms";

/// Field that [`print_list`] adds: milliseconds since the submission.
const AGE: &str = "age_ms";

const FIELDS: &[Column] = &[
    column("job", |j| text(&j["id"])),
    column("name", |j| j["name"].as_str().unwrap_or_default().into()),
    column("labels", labels),
    fields("kind"),
    column("parameters", parameters),
    column("state", |j| output::state(&j["state"])),
    column("waiting", |j| {
        j["waiting_reason"]["text"].as_str().unwrap_or_default().trim_start_matches("Waiting: ").into()
    }),
    column("result", |j| {
        let summary = j["result"]["summary"].as_str().unwrap_or_default();
        if summary.contains(" ± ") { format!("{summary} (standard error)") } else { summary.into() }
    }),
    column("error", error),
    column("work", |j| if j["progress"]["planned"] == 0 { String::new() } else { progress_in_words(j) }),
    column("time", |j| if j["progress"]["planned"] == 0 { String::new() } else { times(j) }),
    column("cost", cost),
    column("checked", checked),
    column("digest", |j| j["result"]["digest"].as_str().unwrap_or_default().into()),
    column("submitted", |j| text(&j["created_at"])),
    wide("details", details),
    wide_fields("priority project"),
    wide("plan", |j| text(&j["plan_digest"])),
    wide("updated", |j| text(&j["updated_index"])),
];

const LIST: &[Column] = &[
    fields("ID NAME KIND STATE"),
    column("PROGRESS", |j| format!("{} %", text(&j["progress"]["percent"]))),
    column("RESULT", outcome),
    column("CREDITS", |j| credits(&text(&j["credits"]["spent"]))),
    column("AGE", |j| ago(j[AGE].as_u64().unwrap_or(0))),
    wide("LABELS", labels),
    wide("SHARDS", |j| format!("{}/{}", text(&j["progress"]["verified"]), text(&j["progress"]["planned"]))),
    wide("SUBMITTED", |j| text(&j["created_at"])),
    wide_fields("PROJECT"),
];

/// Prints a job as it was at `now`.
pub fn print(format: Format, job: &Value, now: Timestamp) {
    match format {
        Format::Json | Format::Ndjson | Format::Id => return output::object(format, job, FIELDS),
        Format::Csv => return print_list(format, &json!({"data": [job]}), now),
        Format::Table | Format::Wide => {}
    }
    let mut job = job.clone();
    job[ELAPSED] = elapsed_ms(&job, now).into();
    output::object(format, &job, FIELDS);
}

/// Prints a page of a list of jobs as it was at `now`.
pub fn print_list(format: Format, page: &Value, now: Timestamp) {
    match format {
        Format::Json | Format::Ndjson | Format::Id => output::list(format, page, LIST),
        Format::Csv => {
            let jobs = page["data"].as_array().into_iter().flatten();
            let jobs = jobs.filter_map(|job| Job::deserialize(job).ok()).map(|job| csv::job_row(&job));
            output::out(&format!("{}{}", csv::JOB_HEADING, jobs.collect::<String>()));
        }
        Format::Table | Format::Wide => {
            let mut page = page.clone();
            for job in page["data"].as_array_mut().into_iter().flatten() {
                job[AGE] = since(job["created_at"].as_str().unwrap_or_default(), now).into();
            }
            output::list(format, &page, LIST);
        }
    }
}

/// Milliseconds from a time of the API until `now`.
fn since(at: &str, now: Timestamp) -> u64 {
    time(at).map_or(0, |at| now.since(at).0)
}

fn is_open(job: &Value) -> bool {
    super::job::exit_of(job).is_none()
}

fn elapsed_ms(job: &Value, now: Timestamp) -> u64 {
    let of = |field: &str| job[field].as_str().unwrap_or_default();
    let end = time(of("ended_at")).unwrap_or(now);
    since(of("created_at"), end)
}

fn times(job: &Value) -> String {
    let elapsed = span(job[ELAPSED].as_u64().unwrap_or(0));
    if is_open(job) { elapsed_and_left(job, &elapsed) } else { elapsed }
}

fn elapsed_and_left(job: &Value, elapsed: &str) -> String {
    match job["progress"]["remaining_ms"].as_u64() {
        Some(left) => format!("{elapsed} so far, about {} left", about(left)),
        None => format!("{elapsed} so far"),
    }
}

/// The times of an open job, and how far it is: `9 s left, 12 s so far, 44/71 shards`. Fits into a narrow terminal.
pub fn progress_line(job: &Value) -> String {
    let of = |name: &str| job["progress"][name].as_u64();
    let left = of("remaining_ms").map_or_else(String::new, |left| format!("{} left, ", about(left)));
    // Without tenths of a second, which would flicker.
    let elapsed = span(elapsed_ms(job, now()) / 1000 * 1000).replace(".0 s", " s");
    let (done, planned) = (of("verified").unwrap_or(0), of("planned").unwrap_or(0));
    format!("{left}{elapsed} so far, {}/{} shards", grouped(done), grouped(planned))
}

fn progress_in_words(job: &Value) -> String {
    let of = |name: &str| job["progress"][name].as_u64().unwrap_or(0);
    let mut words = match of("verified") {
        done if done == of("planned") => counted(done, "shard"),
        done => format!("{} of {}", grouped(done), counted(of("planned"), "shard")),
    };
    if let Some(providers) = job["result"]["providers"].as_u64().filter(|count| *count > 1) {
        words += &format!(", by agents of {providers} providers");
    }
    if is_open(job) && of("running") > 0 {
        words += &format!(", {} with agents", grouped(of("running")));
    }
    if of("failed_attempts") > 0 {
        words += &format!(", {}", counted(of("failed_attempts"), "failed attempt"));
    }
    words
}

fn cost(job: &Value) -> String {
    let of = |name: &str| job["credits"][name].as_str().unwrap_or_default();
    let nothing = |amount: &str| amount.bytes().all(|b| matches!(b, b'0' | b'.'));
    match (nothing(of("spent")), nothing(of("escrow"))) {
        (true, true) => String::new(),
        (_, true) => format!("{} credits", credits(of("spent"))),
        _ => format!("{} credits so far, {} more reserved", credits(of("spent")), credits(of("escrow"))),
    }
}

fn labels(job: &Value) -> String {
    let labels = job["labels"].as_object().into_iter().flatten();
    labels.map(|(name, value)| format!("{name}={}", text(value))).collect::<Vec<_>>().join(" ")
}

/// What was submitted, as `forge submit` takes it, without what has its default value.
fn parameters(job: &Value) -> String {
    let spec = job["request"]["spec"].as_object().cloned().unwrap_or_default();
    wrapped(&spec_arguments::pairs(job["kind"].as_str().unwrap_or_default(), &spec))
}

/// Words on lines of [`WIDTH`].
fn wrapped(words: &[String]) -> String {
    let (mut lines, mut length) = (String::new(), 0);
    for word in words {
        let chars = word.chars().count() + 1;
        if length > 0 {
            lines.push(if length + chars > WIDTH { '\n' } else { ' ' });
            length = if length + chars > WIDTH { 0 } else { length };
        }
        lines += word;
        length += chars;
    }
    lines
}

/// Details from the spec and the plans.
fn details(job: &Value) -> String {
    // The grid is for drawing maps.
    let known = job["metadata"].as_object().into_iter().flatten().filter(|(name, _)| *name != "grid");
    known.map(|(name, value)| format!("{name} {}", text(value))).collect::<Vec<_>>().join(", ")
}

fn error(job: &Value) -> String {
    match (&job["error"], job["error"]["detail"].as_str()) {
        (Value::Null, _) => String::new(),
        // The state says it.
        (error, None | Some("")) if error["code"] == "cancelled" => String::new(),
        (error, None | Some("")) => text(&error["code"]),
        (error, Some(detail)) => format!("{}: {detail}", text(&error["code"])),
    }
}

/// What came out, or else why there is no result yet.
fn outcome(job: &Value) -> String {
    let of = |field: &str, inner: &str| job[field][inner].as_str().map(String::from);
    let left = || job["progress"]["remaining_ms"].as_u64().map(|left| format!("in about {}", about(left)));
    let known = of("result", "summary").or_else(|| of("error", "code").filter(|code| code != "cancelled"));
    let waits = || of("waiting_reason", "code").map(|code| code.replace('-', " "));
    known.or_else(waits).or_else(left).unwrap_or_else(|| "—".into())
}

/// How the results of a succeeded job were checked.
fn checked(job: &Value) -> String {
    let Some(tally) = job["result"]["verification"].as_object() else { return String::new() };
    let of = |name: &str| tally.get(name).and_then(Value::as_u64).unwrap_or(0);
    let (again, all) = (of("spot_checked"), tally.values().filter_map(Value::as_u64).sum::<u64>());
    let done = match (again, all) {
        (0, 1) => "the result is plausible; it was not computed again".into(),
        (0, _) => format!("all {all} shard results are plausible; none was computed again"),
        (1, 1) => "another agent computed it again, with the same result".into(),
        _ if again == all => format!("other agents computed all {all} shards again, with the same results"),
        _ => format!("other agents computed {again} of {all} shards again, with the same results; all are plausible"),
    };
    let done = match job["result"]["skipped_checks"].as_u64() {
        None | Some(0) => done,
        Some(missed) => format!(
            "{done}. No other agent did {} that {} due",
            counted(missed, "check"),
            if missed == 1 { "was" } else { "were" }
        ),
    };
    if !job["result"]["recalled_index"].is_null() {
        let retry = format!("forge job retry {}", text(&job["id"]));
        return format!("recalled: one of its agents gave a wrong result elsewhere; `{retry}` runs it again\n{done}");
    }
    // A new hub has made too few checks to say more.
    let limit = job["result"]["error_bound"].as_str().and_then(|text| text.parse::<f64>().ok());
    match limit.filter(|limit| *limit <= 0.01 && again < all) {
        None => done,
        Some(limit) => {
            format!("{done}. By all recent checks on this hub, at most {:.2} % of results are wrong", 100.0 * limit)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_job_says_how_long_it_still_takes() {
        let mut job = json!({"state": "running", "created_at": "2026-12-20T12:00:00Z",
            "progress": {"planned": 71, "verified": 44, "running": 4, "remaining_ms": 8300}});
        let now = time("2026-12-20T12:00:12Z").expect("a time");
        job[ELAPSED] = elapsed_ms(&job, now).into();
        assert_eq!(progress_in_words(&job), "44 of 71 shards, 4 with agents");
        assert_eq!((times(&job), outcome(&job)), ("12 s so far, about 9 s left".into(), "in about 9 s".into()));
        (job["state"], job["ended_at"]) = ("succeeded".into(), "2026-12-20T12:00:05Z".into());
        assert_eq!(elapsed_ms(&job, now), 5000, "an ended job takes no more time");
    }

    #[test]
    fn long_parameters_are_wrapped() {
        let words: Vec<String> = (0..30).map(|n| format!("parameter={n}")).collect();
        let lines = wrapped(&words);
        assert!(lines.lines().count() > 1 && lines.lines().all(|line| line.len() <= WIDTH));
        assert_eq!(lines.split_whitespace().count(), 30);
    }
}
