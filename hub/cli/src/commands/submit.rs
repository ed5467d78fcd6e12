//! Converts the arguments of `forge submit` to the body of a request.

use super::{Session, blob};
use crate::fail::Failure;
use crate::spec_arguments;
use anyhow::Context as _;
use bytesize::ByteSize;
use clap::Args;
use serde_json::{Map, Value, json};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Args)]
#[command(after_help = "Examples:
  forge job submit monte_carlo model=pi samples=1e8 --wait
  forge job submit monte_carlo model=european spot=100 strike=105 rate=0.05 dividend_yield=0 volatility=0.2 maturity=1 option=call samples=1e7
  forge job submit blas op=gemm dtype=f64 A=@a.npy B=@b.npy         uploads the two files
  forge job submit null shards=1000 --priority 9 --label team=ocean
  forge job submit --spec job.json")]
pub struct Submit {
    /// Kind of job: monte_carlo, blas, ffmpeg, climate_pca, cat_model or null
    pub kind: Option<String>,
    /// Fields of the spec as key=value, e.g. samples=1e8 or params.spot=100. A value like @a.npy is a file to upload
    pub pairs: Vec<String>,
    /// JSON file with the spec or the whole request; `-` reads stdin
    #[arg(long, value_name = "FILE")]
    pub spec: Option<PathBuf>,
    /// Name, to find the job again
    #[arg(long)]
    pub name: Option<String>,
    /// Label as key=value; repeatable
    #[arg(long = "label", value_name = "K=V")]
    pub labels: Vec<String>,
    /// Priority from 0 to 9; each step doubles the job's share of its project's agents [default: 5]
    #[arg(long)]
    pub priority: Option<u8>,
    /// Most credits that the job may cost. Checked before each stage: finished stages stay paid
    #[arg(long, value_name = "CREDITS")]
    pub max_credits: Option<String>,
    /// Time limit from submission, e.g. 300s
    #[arg(long)]
    pub deadline: Option<String>,
    /// Attempts at each shard before the job fails: 1 to 100 (default: 5)
    #[arg(long, value_name = "N")]
    pub max_attempts: Option<u64>,
    /// Size of shards; does not change the result
    #[arg(long, value_name = "N")]
    pub shard_cells: Option<u64>,
    /// Weakest CPU class that agents may have: sse2, avx2, avx512 or neon
    #[arg(long, value_name = "CLASS")]
    pub cpu_class: Option<String>,
    /// GPUs that a shard needs: a model as `forge agents show` names it, or e.g. any:2:40GiB for two with 40 GiB each
    #[arg(long)]
    pub gpu: Option<String>,
    /// Memory that agents must have, e.g. 4GiB
    #[arg(long, value_name = "SIZE")]
    pub mem: Option<ByteSize>,
    /// Region that agents must be in, e.g. eu; repeatable: one of them
    #[arg(long = "region", value_name = "REGION")]
    pub regions: Vec<String>,
    /// Software that agents must have, e.g. ffmpeg-5.1; repeatable: all of them
    #[arg(long)]
    pub software: Vec<String>,
    /// How many results other agents compute again: none, standard, high, critical, redundant:PERCENT, quorum:COPIES (all must agree) or quorum:COPIES:AGREE
    #[arg(long)]
    pub verify: Option<String>,
    /// Submit only if the plan has this digest (at least 4 digits)
    #[arg(long, value_name = "DIGEST")]
    pub expect_plan: Option<String>,
    /// Let the job wait for credits and agents instead of failing
    #[arg(long)]
    pub allow_wait: bool,
    /// Wait until the job ends
    #[arg(long)]
    pub wait: bool,
    /// With --wait: stop waiting after this time
    #[arg(long, value_parser = humantime::parse_duration)]
    pub timeout: Option<Duration>,
}

impl Submit {
    /// The request body, after its files have been uploaded.
    pub async fn upload(&self, session: &Session) -> Result<Value, Failure> {
        let mut body = self.body()?;
        // A JSON file may come from somebody else, who must not choose what is uploaded from here.
        if self.spec.is_none() {
            for value in strings(&mut body["spec"]) {
                let Some(file) = value.as_str().and_then(|text| text.strip_prefix('@')) else { continue };
                let (digest, _) = blob::upload(session, Path::new(file)).await?;
                *value = digest.to_string().into();
            }
        }
        Ok(body)
    }

    /// The request body, with files as they were typed.
    fn body(&self) -> Result<Value, Failure> {
        let file = self.spec.as_ref().map(read_json).transpose()?;
        let mut body = match (&self.kind, file) {
            (_, Some(whole)) if whole.get("spec").is_some() && whole.get("kind").is_some() => whole,
            (Some(kind), Some(spec)) => json!({"kind": kind, "spec": spec}),
            (Some(kind), None) => json!({"kind": kind, "spec": spec_arguments::spec(kind, &self.pairs)?}),
            (None, _) => return Err(Failure::usage("the kind of job is missing: `forge job submit KIND key=value …`")),
        };
        if self.spec.is_some() && !self.pairs.is_empty() {
            return Err(Failure::usage("give the spec as key=value or as --spec, not both"));
        }
        let set = json!({
            "name": self.name,
            "priority": self.priority,
            "shard_cells": self.shard_cells,
            "expect_plan": self.expect_plan,
            "allow_wait": self.allow_wait.then_some(true),
            "labels": labels(&self.labels)?,
            "limits": {"max_credits": self.max_credits, "deadline": self.deadline, "max_attempts": self.max_attempts},
            "requirements": {"cpu_class": self.cpu_class, "gpu": self.gpu, "mem_bytes_min": self.mem.map(|size| size.as_u64()),
                "regions": self.regions, "software": self.software},
            "verify": self.verify.as_deref().map(verify).transpose()?,
        });
        if let (Some(body), Some(Value::Object(set))) = (body.as_object_mut(), given(set)) {
            body.extend(set);
        }
        Ok(body)
    }
}

/// All strings in a value.
fn strings(value: &mut Value) -> Vec<&mut Value> {
    match value {
        Value::String(_) => vec![value],
        Value::Array(items) => items.iter_mut().flat_map(strings).collect(),
        Value::Object(fields) => fields.values_mut().flat_map(strings).collect(),
        _ => Vec::new(),
    }
}

/// Leaves out what the command line does not set: nulls, and empty lists and objects.
pub fn given(value: Value) -> Option<Value> {
    match value {
        Value::Null => None,
        Value::Array(items) => (!items.is_empty()).then_some(items.into()),
        Value::Object(fields) => {
            let fields = fields.into_iter().filter_map(|(name, value)| Some((name, given(value)?)));
            Some(fields.collect::<Map<_, _>>()).filter(|fields| !fields.is_empty()).map(Value::Object)
        }
        other => Some(other),
    }
}

pub fn labels(pairs: &[String]) -> Result<Map<String, Value>, Failure> {
    let read = |pair: &String| match pair.split_once('=') {
        Some((name, value)) => Ok((name.to_string(), Value::from(value))),
        None => Err(Failure::usage(format!("the label `{pair}` is not key=value"))),
    };
    pairs.iter().map(read).collect()
}

fn verify(text: &str) -> Result<Value, Failure> {
    let unknown = || {
        let forms = "none, standard, high, critical, redundant:PERCENT, quorum:COPIES or quorum:COPIES:AGREE";
        Failure::usage(format!("--verify {text}: write {forms}"))
    };
    Ok(match text.split_once(':') {
        None if text.starts_with('{') => {
            serde_json::from_str(text).map_err(|e| Failure::usage(format!("--verify is not JSON: {e}")))?
        }
        None if ["standard", "high", "critical"].contains(&text) => json!({"mode": "adaptive", "assurance": text}),
        None if ["none", "adaptive"].contains(&text) => json!({"mode": text}),
        Some((mode @ ("redundant" | "quorum"), numbers)) => {
            let names = if mode == "quorum" { &["copies", "agree"][..] } else { &["percent"] };
            let mut fields = Map::from_iter([("mode".to_string(), mode.into())]);
            for (at, number) in numbers.split(':').enumerate() {
                let (Some(name), Ok(number)) = (names.get(at), number.parse::<u64>()) else {
                    return Err(unknown());
                };
                fields.insert((*name).into(), number.into());
            }
            fields.into()
        }
        Some(("adaptive", assurance)) => json!({"mode": "adaptive", "assurance": assurance}),
        _ => return Err(unknown()),
    })
}

fn read_json(path: &PathBuf) -> Result<Value, Failure> {
    let mut bytes = Vec::new();
    let read = match path.as_os_str() == "-" {
        true => std::io::stdin().read_to_end(&mut bytes).map(drop).context("reading stdin"),
        false => std::fs::read(path).map(|b| bytes = b).with_context(|| format!("reading {}", path.display())),
    };
    read.map_err(|e| Failure::usage(format!("{e:#}")))?;
    let json = utf8(bytes);
    serde_json::from_slice(&json).map_err(|e| Failure::usage(format!("{} is not JSON: {e}", path.display())))
}

/// Converts a file to UTF-8 without a byte order mark. Windows programs write UTF-16, or UTF-8 with a mark.
fn utf8(mut bytes: Vec<u8>) -> Vec<u8> {
    let unit: fn([u8; 2]) -> u16 = match bytes[..] {
        [0xef, 0xbb, 0xbf, ..] => return bytes.split_off(3),
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return bytes,
    };
    let units: Vec<u16> = bytes[2..].as_chunks().0.iter().map(|pair| unit(*pair)).collect();
    String::from_utf16_lossy(&units).into_bytes()
}

#[cfg(test)]
mod tests {
    use crate::args::{Cli, Command};
    use clap::Parser;
    use serde_json::json;

    fn body(line: &str) -> serde_json::Value {
        let cli = Cli::try_parse_from(line.split_whitespace()).expect("parses");
        let Command::Submit(submit) = cli.command else { panic!("submit") };
        submit.body().expect("a body")
    }

    #[test]
    fn a_command_line_becomes_a_request() {
        assert_eq!(body("forge submit null shards=1e3"), json!({"kind": "null", "spec": {"shards": 1000}}));
        let whole = body(
            "forge submit monte_carlo model=pi samples=1e6 seed=7 --name x --label team=ocean --priority 9 --deadline 300s \
             --max-credits 25 --region eu --shard-cells 64 --verify adaptive:high --allow-wait -o json",
        );
        assert_eq!(
            whole,
            json!({"kind": "monte_carlo", "spec": {"model": "pi", "samples": 1_000_000, "seed": 7}, "name": "x", "priority": 9,
                "shard_cells": 64, "allow_wait": true, "labels": {"team": "ocean"}, "limits": {"max_credits": "25", "deadline": "300s"},
                "requirements": {"regions": ["eu"]}, "verify": {"mode": "adaptive", "assurance": "high"}})
        );
    }

    #[test]
    fn an_unknown_check_is_answered_with_all_forms() {
        for text in ["foo", "redundant", "quorum:x", "quorum:3:2:1", "full:9"] {
            let failure = super::verify(text).expect_err("refused");
            assert!(failure.to_string().contains("critical"), "{text}");
        }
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

    #[test]
    fn an_unknown_output_format_is_a_usage_error() {
        let error = Cli::try_parse_from(["forge", "job", "list", "-o", "xml"]).err().expect("refused");
        assert!(error.use_stderr());
        assert_eq!(error.exit_code(), 2);
    }
}
