//! Declares the files of a job's result as its outputs, and stores a document that does not belong in the log.

use crate::bodies;
use crate::handle::Hub;
use forge_adapters::result_format;
use forge_api::file::output_name;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{Digest, JobId};
use forge_projections::adapter::{Blobs, Fault, Metadata};
use forge_spec::encoding;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// A job's result document in the form in which the `job.reduced` event records it: either inline, or as the digest of
/// a blob with a summary.
pub struct Published {
    pub digest: Digest,
    pub bytes: u64,
    pub document: Option<Vec<u8>>,
    pub summary: Option<Vec<u8>>,
}

/// Prepares a job's result document for the log. Records the files that the document refers to as named outputs of the
/// job, so that they are kept after the job ends, and stores the document as a blob if it is too large for the log. The
/// document of a built-in job with input files can quote them, so it is always a blob, which deleting the job erases.
///
/// # Errors
/// A fault that becomes the job's `error`.
pub fn publish(hub: &Hub, id: JobId, kind: &str, document: Vec<u8>, blobs: &dyn Blobs) -> Result<Published, Fault> {
    let files = named_blobs(&document);
    if !files.is_empty() {
        let names = file_names(hub, id, &document).unwrap_or_default();
        files.iter().try_for_each(|file| blobs.keep_as(file, names.get(file).map_or("output", String::as_str)))?;
    }
    let submitted = hub.read(|world| world.jobs.get(id).map(|job| job.submitted.clone()));
    let may_quote_files = !forge_tasks::has_tasks(kind) && submitted.as_ref().is_some_and(|job| !job.inputs.is_empty());
    if document.len() <= INLINE_BYTES_MAX && !may_quote_files {
        let digest = Digest::of(&document);
        let bytes = document.len() as u64;
        return Ok(Published { digest, bytes, document: Some(document), summary: None });
    }
    let summary =
        result_format(kind).zip(submitted).and_then(|(format, job)| (format.summary)(&document, &job.spec).ok());
    let (digest, bytes) = blobs.put(&mut std::iter::once(Ok(document)))?;
    blobs.keep_as(&digest, "result.json")?;
    Ok(Published { digest, bytes, document: None, summary: summary.as_ref().map(encoding::encode) })
}

/// Returns the file name under which clients save each file that a result document refers to, by digest. Returns `None`
/// if the job or the document cannot be read.
fn file_names(hub: &Hub, id: JobId, document: &[u8]) -> Option<BTreeMap<Digest, String>> {
    let (submitted, inputs) =
        hub.read(|world| world.jobs.get(id).map(|job| (job.submitted.clone(), bodies::input_files(job, world))))?;
    let spec: Value = serde_json::from_slice(&submitted.spec).ok()?;
    let report = (result_format(&submitted.kind)?.report)(document, &spec, &Metadata::new()).ok()?;
    Some(report.files.iter().map(|output| (output.file.digest, output_name(&report, output, &inputs))).collect())
}

/// Returns the sorted digests of the blobs a document references, that is, of objects with `digest` and `bytes` fields.
fn named_blobs(document: &[u8]) -> Vec<Digest> {
    fn collect(value: &Value, found: &mut BTreeSet<Digest>) {
        match value {
            Value::Array(items) => items.iter().for_each(|item| collect(item, found)),
            Value::Object(fields) => {
                if fields.contains_key("bytes")
                    && let Some(Value::String(text)) = fields.get("digest")
                    && let Ok(digest) = text.parse()
                {
                    found.insert(digest);
                }
                fields.values().for_each(|item| collect(item, found));
            }
            _ => {}
        }
    }
    let mut found = BTreeSet::new();
    // A document that is not JSON references no blobs.
    collect(&serde_json::from_slice(document).unwrap_or_default(), &mut found);
    found.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blobs_are_found_anywhere_in_a_document() {
        let a = Digest([1; 32]);
        let b = Digest([2; 32]);
        let document =
            format!(r#"{{"C":{{"digest":"{b}","bytes":1}},"parts":[{{"digest":"{a}","bytes":2}}],"x":"{a}"}}"#);
        assert_eq!(named_blobs(document.as_bytes()), [a, b]);
        assert!(named_blobs(b"{}").is_empty() && named_blobs(b"no").is_empty());
    }
}
