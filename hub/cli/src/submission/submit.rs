//! Builds a job submission from the arguments of `forge submit`.

use super::after::After;
use super::input_files;
use crate::arguments::flags::Flags;
use crate::arguments::spec_arguments;
use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output::{Format, to_json};
use anyhow::Context as _;
use clap::Args;
use forge_api::Problem;
use forge_api::submit::JobRequest;
use serde_json::{Value, json};
use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Args)]
#[command(after_help = "Examples:
  forge submit monte_carlo model=pi samples=1e8
  forge submit monte_carlo model=european spot=100 strike=105 rate=0.05 \\
      volatility=0.2 maturity=1 option=call samples=1e7
  forge submit blas A=@a.npy B=@b.npy           uploads both files
  forge submit climate_pca 'members=@sst/*.nc'  uploads all matching files
  forge submit null shards=1000 --priority 9 --label team=ocean
  forge submit --spec job.json
  forge submit blas A=j12:C.npy B=@b.npy        reads an output file of job j12

A sweep submits one job for each combination of values, and prints the results as one table:
  forge submit monte_carlo model=pi --each samples=1e6,1e7,1e8 --each seed=1..5
  forge submit monte_carlo model=european samples=1e7 --each params.csv -o csv
  forge submit ffmpeg --each 'input=@videos/*.mov' --save out/

For the fields of a kind, run `forge submit KIND --help`.")]
pub struct Submit {
    /// Job kind: monte_carlo, blas, ffmpeg, climate_pca, cat_model or null
    pub kind: Option<String>,
    /// Fields of the job's spec, e.g. samples=1e8 or params.spot=100
    ///
    /// A value of @FILE uploads that file. In a list, @DIRECTORY and @PATTERN upload all matching files. JOB:FILE
    /// refers to an output file of an earlier job.
    #[arg(value_name = "KEY=VALUE")]
    pub pairs: Vec<String>,
    /// Read the spec, or the whole request, from a JSON file (`-` for stdin)
    #[arg(long, value_name = "FILE")]
    pub spec: Option<PathBuf>,
    /// Submit a sweep, with one job per value: KEY=A,B,C, KEY=1..10, 'KEY=@PATTERN' or a CSV file
    ///
    /// A range can have a step, as in KEY=0..1..0.25. A CSV file has one column per field and one row per job. With
    /// several --each options, there is a job for every combination, up to 1,000 jobs.
    #[arg(long, value_name = "VALUES")]
    pub each: Vec<String>,
    #[command(flatten)]
    pub after: After,
    #[command(flatten)]
    pub options: Flags<JobRequest>,
    /// Shard size in cells, the kind's unit of work; does not affect the result
    #[arg(long, value_name = "N")]
    pub shard_cells: Option<u64>,
    /// Submit only if the plan's digest starts with this prefix (at least 4 hex digits)
    ///
    /// --dry-run shows that digest. It covers the whole request and how the hub splits the job into shards, so this
    /// option ensures that the job is the one that you previewed.
    #[arg(long, value_name = "DIGEST")]
    pub expect_plan: Option<String>,
    /// Show the job's shards, cost and duration, and submit nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Submit the job and return at once
    #[arg(long, conflicts_with_all = ["save", "timeout"])]
    pub detach: bool,
    /// Save the result and the output files to this directory
    #[arg(long, value_name = "DIR")]
    pub save: Option<PathBuf>,
    /// Stop waiting after this duration; the job keeps running
    #[arg(long, value_name = "DURATION", value_parser = crate::arguments::time::duration)]
    pub timeout: Option<Duration>,
}

impl Submit {
    /// Uploads every `@FILE` value, and returns the request body with digests in their place.
    pub async fn upload(&self, session: &Session) -> Result<Value, Failure> {
        Ok(self.upload_each(session, &[Vec::new()]).await?.remove(0))
    }

    /// Like [`Submit::upload`], but returns one body for each of `variations`, which are further `KEY=VALUE` arguments.
    pub async fn upload_each(&self, session: &Session, variations: &[Vec<String>]) -> Result<Vec<Value>, Failure> {
        let mut shared = self.body()?;
        if let Some(after) = self.after.resolve(&session.client).await? {
            shared["after"] = to_json(&after);
        }
        let kind = shared["kind"].as_str().unwrap_or_default();
        // Only the arguments are searched for `@FILE`. A spec file may be untrusted, and must not be able to upload
        // local files, so it is merged with them only after the upload.
        let spec_from_arguments = |pairs: &Vec<String>| match self.spec {
            Some(_) => spec_arguments::given(kind, pairs).map(Value::Object),
            None => spec_arguments::spec(kind, &[&self.pairs[..], &pairs[..]].concat()).map(Value::Object),
        };
        let mut specs: Vec<Value> = variations.iter().map(spec_from_arguments).collect::<Result<_, _>>()?;
        input_files::upload(session, kind, &mut specs).await?;
        let body_with = |spec: Value| {
            let mut body = shared.clone();
            if self.spec.is_none() {
                body["spec"] = spec;
            } else if spec != json!({}) {
                forge_api::change::merge(&mut body["spec"], &spec);
            }
            body
        };
        Ok(specs.into_iter().map(body_with).collect())
    }

    pub fn should_wait(&self) -> bool {
        !self.detach
    }

    /// Replaces the hub's suggestions in a rejected submission's error with suggestions in command-line terms. They are
    /// left unchanged with `-o json`, or if the spec came from a file.
    pub fn with_fixes(&self, failure: Failure, format: Format) -> Failure {
        if self.spec.is_none() && !format.is_json() {
            failure.with_fixes_from(|problem| self.fixes(problem))
        } else {
            failure
        }
    }

    /// Returns suggestions for a rejected submission in terms of command-line arguments, where that is possible.
    fn fixes(&self, problem: &Problem) -> Vec<String> {
        if !problem.errors.iter().any(|error| error.pointer.starts_with("#/spec")) {
            return Vec::new();
        }
        let Some(kind) = self.kind.as_deref().and_then(spec_arguments::describe) else { return Vec::new() };
        // Drop the hub's fix for a missing field, because it is written as JSON rather than as an argument. A
        // misspelled field is reported as missing too, and needs its suggestion.
        let only_lacks_fields = problem.errors.iter().all(|error| error.code == "missing_field");
        let mut fixes = if only_lacks_fields { Vec::new() } else { problem.fixes_for_cli() };
        fixes.push(format!("for all fields, run `forge submit {} --help`", kind.name));
        fixes
    }

    /// Builds the request body, leaving `@FILE` values as they are. A spec file is passed through untouched, so that
    /// the hub can report its errors.
    fn body(&self) -> Result<Value, Failure> {
        let file = self.spec.as_ref().map(read_json).transpose()?;
        let mut body = match (&self.kind, file) {
            (_, Some(whole)) if whole.get("spec").is_some() && whole.get("kind").is_some() => whole,
            (Some(kind), Some(spec)) => json!({"kind": kind, "spec": spec}),
            (Some(kind), None) => json!({"kind": kind, "spec": spec_arguments::spec(kind, &self.pairs)?}),
            (None, _) => {
                return Err(Failure::usage("missing job kind").with_fix("usage: `forge submit KIND [KEY=VALUE]...`"));
            }
        };
        if self.spec.is_some() && !self.pairs.is_empty() {
            return Err(Failure::usage("`--spec` cannot be combined with KEY=VALUE arguments"));
        }
        let submit_only_options = json!({"shard_cells": self.shard_cells, "expect_plan": self.expect_plan});
        let options = [&self.options.given, &submit_only_options].into_iter().filter_map(Value::as_object).flatten();
        for (name, value) in options {
            if !value.is_null() {
                body[name] = value.clone();
            }
        }
        Ok(body)
    }
}

fn read_json(path: &PathBuf) -> Result<Value, Failure> {
    let read = if path.as_os_str() == "-" {
        let mut bytes = Vec::new();
        std::io::stdin().read_to_end(&mut bytes).map(|_| bytes).context("reading stdin")
    } else {
        std::fs::read(path).with_context(|| format!("reading {}", path.display()))
    };
    let json = utf8(read.map_err(|error| Failure::usage(format!("{error:#}")))?);
    let invalid = |error| Failure::usage(format!("{} is not valid JSON: {error}", path.display()));
    let mut value = serde_json::from_slice(&json).map_err(invalid)?;
    // Handle the numbers in a parameter grid here, because the hub will not see how the file spelled them. There are
    // two calls, because the file may be a whole request or only its spec.
    forge_api::shorthand::expand(&json, &mut value);
    forge_api::shorthand::quote_grid_values(&json, &mut value);
    Ok(value)
}

/// Converts to UTF-8 without a byte order mark. Windows tools often write UTF-16, or UTF-8 with a BOM.
fn utf8(mut bytes: Vec<u8>) -> Vec<u8> {
    let decode_unit: fn([u8; 2]) -> u16 = match bytes[..] {
        [0xef, 0xbb, 0xbf, ..] => return bytes.split_off(3),
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return bytes,
    };
    let (pairs, _odd_byte) = bytes[2..].as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().map(|pair| decode_unit(*pair)).collect();
    String::from_utf16_lossy(&units).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::Submit;
    use clap::{Args, FromArgMatches};
    use serde_json::json;

    fn body(line: &str) -> serde_json::Value {
        let matches =
            Submit::augment_args(clap::Command::new("submit")).try_get_matches_from(line.split_whitespace().skip(1));
        let submit = Submit::from_arg_matches(&matches.expect("parses")).expect("parses");
        submit.body().expect("a body")
    }

    #[test]
    fn arguments_map_to_request_fields() {
        assert_eq!(body("forge submit null shards=1e3"), json!({"kind": "null", "spec": {"shards": 1000}}));
        let whole = body(
            "forge submit monte_carlo model=pi samples=1e6 seed=7 --name x --label team=ocean --priority 9 --deadline 300s \
             --max-credits 25 --region eu --shard-cells 64 --verify critical --allow-wait",
        );
        assert_eq!(
            whole,
            json!({"kind": "monte_carlo", "spec": {"model": "pi", "samples": 1_000_000, "seed": 7}, "name": "x", "priority": 9,
                "shard_cells": 64, "allow_wait": true, "labels": {"team": "ocean"}, "limits": {"max_credits": "25", "deadline": "300s"},
                "requirements": {"regions": ["eu"]}, "verify": {"mode": "critical"}})
        );
    }

    #[test]
    fn files_with_a_byte_order_mark_are_converted() {
        let text = r#"{"kind":"null","name":"é"}"#;
        let units = || text.encode_utf16();
        let little = [0xff, 0xfe].into_iter().chain(units().flat_map(u16::to_le_bytes));
        let big = [0xfe, 0xff].into_iter().chain(units().flat_map(u16::to_be_bytes));
        for bytes in [text.into(), format!("\u{feff}{text}").into_bytes(), little.collect(), big.collect()] {
            assert_eq!(super::utf8(bytes), text.as_bytes());
        }
    }
}
