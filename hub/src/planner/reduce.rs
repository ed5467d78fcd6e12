//! Combines a job's finished stages into its result document.

use super::effect::{Context, fault, with_adapter};
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::*;
use forge_projections::adapter::Fault;
use serde_json::Value;
use std::collections::BTreeSet;

/// # Errors
/// A fault that becomes the job's `error`.
pub fn run(context: Context<'_>, job: JobId, version: u32, try_number: u8) -> Result<Fact, Fault> {
    let document = with_adapter(context, job, |adapter, past, blobs| adapter.reduce(past, blobs))?;
    if document.len() > INLINE_BYTES_MAX {
        let detail = format!("the result is {} bytes, exceeding the limit of {INLINE_BYTES_MAX}", document.len());
        return Err(fault("too-large-inline", detail));
    }
    let (digest, bytes) = (Digest::of(&document), document.len() as u64);
    let outputs = named_blobs(&document);
    tracing::debug!(effect = %EffectId::Reduce { job, version }, %digest, "reduction finished");
    Ok(JobReduced { job, version, try_number, digest, bytes, document: Some(document), outputs }.into())
}

/// Returns the sorted digests of the blobs a document references, that is, of objects with `digest` and `bytes` fields.
fn named_blobs(document: &[u8]) -> Vec<Digest> {
    fn collect(value: &Value, found: &mut BTreeSet<Digest>) {
        match value {
            Value::Array(items) => items.iter().for_each(|item| collect(item, found)),
            Value::Object(fields) => {
                let digest = fields.get("digest").and_then(Value::as_str).and_then(|text| text.parse().ok());
                if let Some(digest) = digest.filter(|_| fields.contains_key("bytes")) {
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
        let (a, b) = (Digest([1; 32]), Digest([2; 32]));
        let document =
            format!(r#"{{"C":{{"digest":"{b}","bytes":1}},"parts":[{{"digest":"{a}","bytes":2}}],"x":"{a}"}}"#);
        assert_eq!(named_blobs(document.as_bytes()), [a, b]);
        assert!(named_blobs(b"{}").is_empty() && named_blobs(b"no").is_empty());
    }
}
