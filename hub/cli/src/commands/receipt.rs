//! `forge job receipt`, `forge provider receipt`, and `forge audit receipt`, which needs no hub.

use crate::arguments::global::Global;
use crate::session::{Session, contexts};
use crate::terminal::fail::{CommandResult, Failure, OTHER, VERIFICATION};
use crate::terminal::output::{self, Format, join};
use anyhow::Context as _;
use forge_api::readable::{counted, credits, grouped};
use forge_api::receipt::{About, Envelope, FileSet, Files, JobFacts, JobReceipt, Receipt};
use forge_api::tree::{FileEntry, FileType};
use forge_client::{Body, Request};
use forge_event::Digest;
use forge_hub::ingress::receipts::{self, ReceiptError};
use serde_json::{Value, json};
use std::io;
use std::path::{Path, PathBuf};

#[derive(clap::Args)]
#[command(after_help = "Examples:
  forge audit receipt j1842.receipt.json --ca ca.pem --outputs results
  forge audit receipt j1842.receipt.json --ca ca.pem -o json      all that it states")]
pub struct Check {
    /// A receipt from `forge job receipt` or `forge provider receipt`
    file: PathBuf,
    /// Fail unless this folder has exactly the files that `forge job result --save` writes
    #[arg(long, value_name = "DIR")]
    outputs: Option<PathBuf>,
    /// Fail unless this folder has exactly the job's input files, at the paths where its tasks saw them
    #[arg(long, value_name = "DIR")]
    inputs: Option<PathBuf>,
}

/// Saves the receipt of the job or provider `id`, which is in the REST collection `collection`.
pub async fn save(session: &Session, collection: &str, id: &str, file: Option<PathBuf>) -> CommandResult {
    let envelope: Body<Envelope> = session.client.json(Request::get(format!("/v1/{collection}/{id}/receipt"))).await?;
    let text = format!("{}\n", output::to_json(&envelope));
    // The connection has authenticated the hub, so the signature need not be checked just to read the receipt.
    if let Ok(receipt) = envelope.open(|_, _| true) {
        warn_if_recalled(&receipt);
        warn_of_caveats(&receipt);
    }
    let file = file.unwrap_or_else(|| format!("{id}.receipt.json").into());
    if file.as_os_str() == "-" {
        output::out(&text);
        return Ok(0);
    }
    std::fs::write(&file, text).with_context(|| format!("writing {}", file.display()))?;
    let format = session.global.format;
    if format.is_json() {
        output::json(&json!({"file": file}));
    } else {
        output::out(&format!("{}\n", file.display()));
    }
    output::hint(format, &format!("check it with `forge audit receipt {}`", file.display()));
    Ok(0)
}

/// Returns a warning if the receipt says that the job's results have been recalled, because an agent that computed them
/// was found wrong.
fn recall(receipt: &Receipt) -> Option<String> {
    let About::Job(job) = &receipt.about else { return None };
    Some(format!("the results of {} have been recalled: {}", job.facts.id, job.recall.as_ref()?))
}

pub fn warn_if_recalled(receipt: &Receipt) {
    if let Some(recall) = recall(receipt) {
        output::warn(&recall);
    }
}

fn warn_of_caveats(receipt: &Receipt) {
    let About::Job(job) = &receipt.about else { return };
    for caveat in job.facts.caveats() {
        output::warn(&format!("not covered by the receipt: {caveat}"));
    }
}

/// Reads a receipt, and checks its signature against the certificate from `--ca` or the context.
///
/// # Errors
/// If a file cannot be read, or the receipt is not genuine.
pub fn open(global: &Global, file: &Path) -> Result<Receipt, Failure> {
    let (_, context) = contexts::resolve(global)?;
    let Some(ca) = context.ca else {
        return Err(Failure::usage("checking a receipt requires the certificate of the cluster that issued it")
            .with_fix("pass `--ca ca.pem`; the cluster's operator has that file in each node's data directory"));
    };
    let unreadable = |path: &Path, error| Failure::usage(format!("failed to read {}: {error}", path.display()));
    let ca_pem = std::fs::read_to_string(&ca).map_err(|error| unreadable(&ca, error))?;
    let envelope = std::fs::read(file).map_err(|error| unreadable(file, error))?;
    receipts::open(&envelope, &ca_pem).map_err(|error| match error {
        ReceiptError::Certificate(_) => Failure::usage(format!("{} is not a PEM-encoded certificate", ca.display())),
        ReceiptError::Unsupported => Failure::new(OTHER, "unsupported_format", format!("{}: {error}", file.display())),
        _ => unverified(format!("{} fails the check against {}: {error}", file.display(), ca.display())),
    })
}

fn unverified(detail: String) -> Failure {
    Failure::new(VERIFICATION, "unverified", detail)
}

/// Checks a receipt's signature, compares it with the folders from `--inputs` and `--outputs`, and prints what the
/// receipt states. It also fails for a genuine receipt that says that the job's results have been recalled.
pub fn check(global: &Global, Check { file, outputs, inputs }: &Check) -> CommandResult {
    let receipt = open(global, file)?;
    let mut lines = vec![("receipt", "✓ genuine".to_owned()), ("cluster", receipt.cluster.clone())];
    match &receipt.about {
        About::Job(job) => {
            lines.extend(describe_job(job));
            if let (Some(_), Some(gap)) = (inputs, job.facts.gaps_in_inputs().first()) {
                return Err(unverified(format!("the inputs cannot be checked: {gap}")));
            }
            if outputs.is_some() && job.facts.ran_in_place() {
                return Err(unverified(
                    "the outputs cannot be checked: the job wrote them to its own folder, because it ran in place"
                        .into(),
                ));
            }
            let hint = "the folder must have only the files that were sent, such as `data/a.csv` for `--input data`";
            let checked = check_folder("inputs", job.inputs, inputs.as_deref(), file, hint)?;
            lines.push(("inputs", checked));
            let hint =
                format!("`forge job result {} --save DIR` writes exactly the outputs to a new folder", job.facts.id);
            let checked = check_folder("outputs", Some(job.outputs), outputs.as_deref(), file, &hint)?;
            lines.push(("outputs", checked));
            if job.facts.ran_in_place() {
                lines.retain(|(label, _)| !matches!(*label, "inputs" | "outputs"));
            }
        }
        About::Provider(_) if outputs.is_some() || inputs.is_some() => {
            return Err(Failure::usage(format!(
                "{} is a provider's receipt, which describes no files",
                file.display()
            )));
        }
        About::Provider(provider) => {
            lines.push(("provider", format!("{} ({})", provider.id, provider.name)));
            let forge_api::agent::Provider { earned, held, payable, paid, forfeited, .. } = provider;
            let amounts =
                [("earned", earned), ("held", held), ("payable", payable), ("paid", paid), ("forfeited", forfeited)];
            lines.extend(amounts.map(|(name, amount)| (name, amount.clone())));
        }
    }
    lines.push(("log", format!("{} at event {}", receipt.log.hash, receipt.log.index)));
    lines.push(("issued", format!("{}, as of event {}", receipt.issued_at, receipt.issued_index)));
    match global.format {
        Format::Json | Format::Ndjson => output::json(&receipt),
        _ => output::lines(&lines),
    }
    warn_of_caveats(&receipt);
    match recall(&receipt) {
        Some(recall) => Err(Failure::new(VERIFICATION, "recalled", recall)),
        None => Ok(0),
    }
}

fn describe_job(job: &JobReceipt) -> Vec<(&'static str, String)> {
    let facts = &job.facts;
    let kind = facts.request.get("kind").and_then(Value::as_str).unwrap_or_default();
    let total = counted(facts.total, if forge_tasks::has_tasks(kind) { "task" } else { "shard" });
    let verification = match job.recall {
        Some(_) => "✗ recalled".to_owned(),
        None => format!("{} of {total} confirmed; assurance {}", grouped(facts.confirmed), facts.assurance),
    };
    let mut lines = vec![("job", format!("{} {} at {}", facts.id, facts.state, facts.ended_at))];
    lines.push(("kind", kind.into()));
    lines.extend(describe_request(facts));
    if let Some(succeeded) = facts.succeeded.filter(|succeeded| *succeeded < facts.total) {
        lines.push(("succeeded", format!("{} of {total}", grouped(succeeded))));
    }
    lines.push(("verification", verification));
    lines.push(("cost", format!("{} credits", credits(&facts.credits))));
    lines.extend(facts.result.map(|digest| ("result", digest.to_string())));
    lines
}

/// Shows the command, and every other field of the request that has a value. Nothing is abbreviated, because a
/// dishonest submitter could hide something there.
fn describe_request(facts: &JobFacts) -> Vec<(&'static str, String)> {
    let mut fields = facts.request.clone();
    fields.shift_remove("kind");
    if let Some(Value::Object(spec)) = fields.shift_remove("spec") {
        fields = spec.into_iter().chain(fields).collect();
    }
    let mut lines = Vec::new();
    if let Some(Value::Array(argv)) = fields.shift_remove("argv") {
        lines.push(("command", join(argv.iter().filter_map(Value::as_str), " ", quote)));
    }
    fields.retain(|_, value| ![json!(null), json!(false), json!([]), json!({})].contains(value));
    lines.push(("request", join(fields, "\n", |(name, value)| format!("{name} = {value}"))));
    lines
}

fn quote(word: &str) -> String {
    output::escaped_line(&shlex::try_quote(word).unwrap_or(word.into()))
}

/// Compares `folder`, if there is one, with the job's inputs or outputs as the receipt has `stated` them. Returns the
/// text for that row of the output, or fails if they differ.
fn check_folder(
    what: &str,
    stated: Option<Files>,
    folder: Option<&Path>,
    receipt: &Path,
    hint: &str,
) -> Result<String, Failure> {
    let Some(stated) = stated else {
        let reason = "their list had been deleted from the hub when the receipt was issued";
        return match folder {
            Some(_) => Err(unverified(format!("the {what} cannot be checked: {reason}"))),
            None => Ok(format!("unknown: {reason}")),
        };
    };
    let count = counted(stated.count, "file");
    let Some(folder) = folder else {
        return Ok(if stated.count == 0 {
            "none".into()
        } else {
            format!("{count}; pass `--{what} DIR` to check them")
        });
    };
    let found = read_folder(folder, receipt);
    let found = found.map_err(|error| Failure::usage(format!("failed to read {}: {error}", folder.display())))?;
    let folder = folder.display();
    if found == stated {
        return Ok(format!("✓ {count}, identical to {folder}"));
    }
    let difference = if found.count == stated.count {
        "at least one file has other contents or another name".to_owned()
    } else {
        format!("it has {}, and the receipt describes {}", counted(found.count, "file"), grouped(stated.count))
    };
    Err(unverified(format!("{folder} does not hold the job's {what}: {difference}")).with_fix(hint))
}

/// Hashes everything below `root`, except for the receipt itself.
fn read_folder(root: &Path, receipt: &Path) -> io::Result<Files> {
    let root = root.canonicalize()?;
    let receipt = receipt.canonicalize().ok();
    let mut files = FileSet::default();
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(root.join(&folder))? {
            let entry = entry?;
            let path = folder.join(entry.file_name());
            let file_type = entry.file_type()?;
            let name = path.to_string_lossy();
            if file_type.is_dir() {
                folders.push(path);
            } else if file_type.is_symlink() {
                let target = Some(std::fs::read_link(entry.path())?.to_string_lossy().into_owned());
                files.add(&name, &FileEntry { r#type: FileType::Link, target, ..FileEntry::default() });
            } else if !file_type.is_file() {
                return Err(io::Error::other(format!("{name} is not a regular file")));
            } else if Some(entry.path()) != receipt {
                let hash = blake3::Hasher::new().update_reader(std::fs::File::open(entry.path())?)?.finalize();
                files.add(&name, &FileEntry { digest: Some(Digest(hash.into()).to_string()), ..FileEntry::default() });
            }
        }
    }
    Ok(files.finish())
}
