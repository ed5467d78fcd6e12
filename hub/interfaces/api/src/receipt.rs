//! Receipts: what a cluster states about a finished job or a provider's balance, in a form that anyone can check.
//!
//! A receipt is an [in-toto statement](https://in-toto.io/Statement/v1) in a
//! [DSSE envelope](https://github.com/secure-systems-lab/dsse). `hub/docs/reference/audit.md` describes its fields.

use crate::agent::Provider;
use crate::job::JobState;
use crate::readable::counted;
use crate::tree::{FileEntry, FileType};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use forge_event::Digest;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use utoipa::ToSchema;

const PAYLOAD_TYPE: &str = "application/vnd.in-toto+json";
const STATEMENT_TYPE: &str = "https://in-toto.io/Statement/v1";
const PREDICATE_TYPE: &str = "urn:forge-hub:receipt:v1";

/// A signed receipt, as a DSSE envelope.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Envelope {
    #[schema(example = "application/vnd.in-toto+json")]
    pub payload_type: String,
    /// The in-toto statement, as JSON in base64.
    pub payload: String,
    pub signatures: Vec<EnvelopeSignature>,
}

/// A signature by the key of the cluster's CA.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct EnvelopeSignature {
    /// The BLAKE3 hash of the signing key's `SubjectPublicKeyInfo`, in hex. It only helps to find the key, and proves
    /// nothing.
    pub keyid: String,
    /// The signature, in base64.
    pub sig: String,
}

/// Why an [`Envelope`] cannot be opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenError {
    /// None of its signatures is valid.
    Signature,
    /// The signature is valid, but the envelope contains something other than a receipt that this build understands.
    Payload,
}

impl Envelope {
    /// Wraps a receipt. `sign` returns the signature of a message by the key `keyid`.
    ///
    /// # Errors
    /// Any error from `sign`.
    pub fn new<E>(receipt: &Receipt, keyid: String, sign: impl FnOnce(&[u8]) -> Result<Vec<u8>, E>) -> Result<Self, E> {
        let subject = |(name, digest): (&str, Digest)| json!({"name": name, "digest": {"blake3": digest.hex()}});
        let statement = json!({
            "_type": STATEMENT_TYPE,
            "subject": Vec::from_iter(receipt.subjects().into_iter().map(subject)),
            "predicateType": PREDICATE_TYPE,
            "predicate": receipt,
        });
        let payload = statement.to_string().into_bytes();
        let sig = STANDARD.encode(sign(&message(PAYLOAD_TYPE, &payload))?);
        let signatures = vec![EnvelopeSignature { keyid, sig }];
        Ok(Envelope { payload_type: PAYLOAD_TYPE.into(), payload: STANDARD.encode(payload), signatures })
    }

    /// Returns the receipt, if `is_valid` accepts the signed message with one of the signatures.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(&self, is_valid: impl Fn(&[u8], &[u8]) -> bool) -> Result<Receipt, OpenError> {
        let payload = STANDARD.decode(&self.payload).map_err(|_| OpenError::Signature)?;
        let message = message(&self.payload_type, &payload);
        let mut signatures = self.signatures.iter().filter_map(|signature| STANDARD.decode(&signature.sig).ok());
        if !signatures.any(|signature| is_valid(&message, &signature)) {
            return Err(OpenError::Signature);
        }
        let statement: Value = serde_json::from_slice(&payload).map_err(|_| OpenError::Payload)?;
        if self.payload_type != PAYLOAD_TYPE || statement["predicateType"] != PREDICATE_TYPE {
            return Err(OpenError::Payload);
        }
        Receipt::deserialize(&statement["predicate"]).map_err(|_| OpenError::Payload)
    }
}

/// Returns the bytes that are signed for an envelope: DSSE's pre-authentication encoding. No certificate starts with
/// these bytes, so it is safe for the CA's key to sign both receipts and certificates.
fn message(payload_type: &str, payload: &[u8]) -> Vec<u8> {
    [format!("DSSEv1 {} {payload_type} {} ", payload_type.len(), payload.len()).as_bytes(), payload].concat()
}

/// What a cluster states about a finished job or a provider's balance. It is the `predicate` of the signed in-toto
/// statement.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Receipt {
    /// The cluster's ID.
    pub cluster: String,
    /// The position and hash of the log at which the receipt's statements hold. The hash covers all earlier events, so
    /// the cluster cannot change them later without contradicting the receipt.
    pub log: LogHead,
    /// The index of the last event that the issuing node had applied; `issued_at` is that event's time. If the job's
    /// results are recalled after this event, the receipt does not say so.
    pub issued_index: u64,
    pub issued_at: String,
    #[serde(flatten)]
    pub about: About,
}

impl Receipt {
    /// Returns the digests that in-toto's tools match artifacts against.
    fn subjects(&self) -> Vec<(&'static str, Digest)> {
        let mut subjects = vec![("log", self.log.hash)];
        if let About::Job(job) = &self.about {
            subjects.extend(job.facts.result.map(|digest| ("result", digest)));
            subjects.push(("outputs", job.outputs.digest));
        }
        subjects
    }
}

/// A position in the log: the index of the last event of a batch, and the hash of the whole log up to that event.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogHead {
    pub index: u64,
    pub hash: Digest,
}

/// What a receipt is for.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum About {
    Job(Box<JobReceipt>),
    Provider(Provider),
}

/// What a receipt states about a job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct JobReceipt {
    #[serde(flatten)]
    pub facts: JobFacts,
    /// The digest and number of the job's input files. `None` if the list of those files has been deleted.
    pub inputs: Option<Files>,
    /// The digest and number of the job's output files, as `forge job result --save` writes them to an empty folder.
    pub outputs: Files,
    /// If tasks were added after the submission, a digest of those additions: the hash of their `spec_patch` fields,
    /// each followed by a newline.
    pub additions: Option<Digest>,
    /// Why the results have been recalled, if they have.
    pub recall: Option<String>,
}

/// The statements in a receipt that come from the hub's replicated state, so that an auditor can confirm them by
/// replaying the log. They never change once the job has finished.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct JobFacts {
    pub id: String,
    pub project: String,
    /// The submission's `kind`, `spec`, `after` and `verify`, without the values of environment variables. Inline
    /// data, such as a pickled function, is replaced by its digest.
    pub request: Map<String, Value>,
    pub state: JobState,
    pub created_at: String,
    pub ended_at: String,
    /// The digest of the result document, if the job has succeeded.
    pub result: Option<Digest>,
    /// The number of tasks or shards, and how many of them an independent machine has confirmed.
    pub total: u64,
    pub confirmed: u64,
    /// The number of tasks that have succeeded. `None` for a built-in kind.
    pub succeeded: Option<u64>,
    /// The number of tasks that were added after the submission. Each may have had its own command and inputs.
    pub added: u64,
    /// The ID of an earlier job whose results or checkpoints this job's tasks reused. That job may have had different
    /// inputs.
    pub earlier_job: Option<String>,
    /// The level that verification achieved when the job ended: `standard`, `critical` or `none`.
    pub assurance: String,
    /// The credits charged by the time that the job ended.
    pub credits: String,
    /// How independent the machines were that computed and confirmed the results. `None` in receipts of cluster format 3.
    #[serde(default)]
    pub machines: Option<Machines>,
}

/// How far the submitter, or a single provider, could have influenced the verification of a job's results.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Machines {
    /// The requirements by which the submitter has narrowed down the machines, as in `software=cuda-12`.
    pub chosen_by: Vec<String>,
    /// Whether results could be accepted without confirmation by a second provider, because the job had only one.
    pub single_provider: bool,
}

/// Removes from a receipt's request what its readers need not see: the submitter's paths and account, and the values
/// that a pickled function captures.
pub fn hide_private_fields(request: &mut Map<String, Value>) {
    let Some(Value::Object(spec)) = request.get_mut("spec") else { return };
    spec.shift_remove("client");
    if let Some(folder) = spec.get_mut("in_place").filter(|folder| folder.is_object()) {
        *folder = true.into();
    }
    for value in spec.values_mut() {
        if let Some(data) = value["base64"].as_str().and_then(|text| STANDARD.decode(text).ok()) {
            *value = Digest::of(&data).to_string().into();
        }
    }
}

impl JobFacts {
    /// Returns a field of the spec, unless it is null, false or empty.
    fn spec(&self, field: &str) -> Option<&Value> {
        let value = self.request.get("spec")?.get(field)?;
        Some(value).filter(|value| ![json!(null), json!(false), json!([]), json!({})].contains(value))
    }

    /// Returns whether the tasks ran in the submitter's own folder, so that the hub saw neither inputs nor outputs.
    pub fn ran_in_place(&self) -> bool {
        self.spec("in_place").is_some()
    }

    /// Lists the reasons why the job's input files may not be all the files that its tasks were given.
    pub fn gaps_in_inputs(&self) -> Vec<String> {
        let mut gaps = Vec::new();
        if self.ran_in_place() {
            gaps.push("the job ran in the submitter's own folder, and the hub did not see the files there".into());
        }
        for dependency in self.request.get("after").and_then(Value::as_array).into_iter().flatten() {
            if let (Some(job), true) = (dependency["job"].as_str(), dependency["folder"].is_string()) {
                gaps.push(format!("the job also got the files of {job}, which has its own receipt"));
            }
        }
        if let Some(earlier) = &self.earlier_job {
            gaps.push(format!("the job builds on tasks of {earlier}, which has its own receipt"));
        }
        if self.added > 0 {
            gaps.push(format!("the job was given {} after its submission", counted(self.added, "more task")));
        }
        gaps
    }

    /// Lists everything that may have influenced the results, and that the receipt does not establish.
    pub fn caveats(&self) -> Vec<String> {
        let mut caveats = self.gaps_in_inputs();
        if ["env", "env_values", "secrets"].into_iter().any(|field| self.spec(field).is_some()) {
            caveats.push("the tasks had environment variables whose values the receipt does not show".into());
        }
        if ["network", "volumes"].into_iter().any(|field| self.spec(field).is_some()) {
            caveats.push("the tasks could read other data from the network or from a machine's volumes".into());
        }
        match &self.machines {
            _ if self.confirmed == 0 => {}
            None => caveats.push("the receipt does not say how independent the confirming machines were".into()),
            Some(Machines { chosen_by, single_provider }) => {
                if *single_provider {
                    caveats.push("no second provider has confirmed the results".into());
                }
                if !chosen_by.is_empty() {
                    let requirements = chosen_by.join(", ");
                    caveats.push(format!("the submitter chose the confirming machines, by requiring {requirements}"));
                }
            }
        }
        caveats
    }
}

/// A digest of the contents of a folder, and the number of files in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Files {
    /// Computed like a [tree's digest](forge_tasks::command::tree_digest), but without executable bits and empty
    /// folders, which archives and repositories tend to lose.
    pub digest: Digest,
    /// The number of files and links.
    pub count: u64,
}

/// Collects the entries of a folder in any order, to compute its [`Files`].
#[derive(Debug, Default)]
pub struct FileSet {
    lines: BTreeSet<String>,
}

impl FileSet {
    /// Adds an entry that is at `path` in the folder.
    pub fn add(&mut self, path: &str, entry: &FileEntry) {
        let contents = match entry.r#type {
            FileType::File => &entry.digest,
            FileType::Link => &entry.target,
            FileType::Folder => return,
        };
        self.lines.insert(format!("{path}\t{}\t{}\n", entry.r#type, contents.as_deref().unwrap_or_default()));
    }

    /// Returns the number of files and links so far.
    pub fn count(&self) -> u64 {
        self.lines.len() as u64
    }

    /// Returns the folder's fingerprint.
    pub fn finish(self) -> Files {
        let mut hasher = blake3::Hasher::new();
        for line in &self.lines {
            hasher.update(line.as_bytes());
        }
        Files { digest: Digest(hasher.finalize().into()), count: self.count() }
    }
}
