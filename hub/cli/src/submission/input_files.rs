//! Uploads the files that a spec names with `@`: one file, a directory or a pattern.

use crate::arguments::{each, spec_arguments};
use crate::session::{Session, ids};
use crate::terminal::fail::Failure;
use forge_client::{Keep, hash_file};
use forge_event::Digest;
use forge_spec::fields::{Kind, Type};
use futures::{StreamExt, TryStreamExt};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};

/// The spec field for a manifest: an uploaded file that lists a job's input files, if they are too many to list in the
/// spec itself.
const MANIFEST: &str = "manifest";
/// Number of concurrent uploads, which hides the latency of many small files.
const UPLOADS_MAX: usize = 4;

/// Uploads each file that `specs` name as `@FILE`, once, and replaces the name with the file's digest. In `last:FILE`,
/// it also replaces `last` with the ID of the user's latest job.
///
/// In a list, `@DIRECTORY` and `@PATTERN` stand for their files in name order.
pub async fn upload(session: &Session, kind: &str, specs: &mut [Value]) -> Result<(), Failure> {
    let kind = spec_arguments::describe(kind);
    let mut files = BTreeSet::new();
    let mut long_list_of_each_spec = Vec::new();
    for spec in specs.iter_mut() {
        expand(spec)?;
        // A list with too many files is removed from the spec here, and uploaded as a manifest at the end.
        let long_list = kind.as_ref().and_then(|kind| take_long_list(kind, spec));
        files.extend(strings(spec).into_iter().filter_map(|value| file_of(value).map(Path::to_owned)));
        files.extend(long_list.iter().flatten().cloned());
        long_list_of_each_spec.push(long_list);
    }

    let references_to_last_job: Vec<&mut Value> =
        specs.iter_mut().flat_map(strings).filter(|value| output_of_last(value).is_some()).collect();
    if !references_to_last_job.is_empty() {
        let last = ids::JOB.find(&session.client, "last").await?;
        for value in references_to_last_job {
            *value = output_of_last(value).map(|path| format!("{last}:{path}")).into();
        }
    }

    let digests = upload_all(session, files).await?;
    for (spec, long_list) in specs.iter_mut().zip(long_list_of_each_spec) {
        for value in strings(spec) {
            if let Some(file) = file_of(value) {
                *value = digests[file].to_string().into();
            }
        }
        if let Some(files) = long_list {
            let failure = |error| Failure::from(anyhow::Error::new(error).context("writing the manifest"));
            let directory = tempfile::tempdir().map_err(failure)?;
            let path = directory.path().join("manifest.txt");
            write_manifest(&path, &files, &digests).map_err(failure)?;
            let (digest, _) = session.client.upload(&path, Keep::WithJobs).await?;
            spec[MANIFEST] = digest.to_string().into();
        }
    }
    Ok(())
}

fn output_of_last(value: &Value) -> Option<&str> {
    value.as_str()?.strip_prefix("last:")
}

/// Uploads the files, and returns the digest of each.
async fn upload_all(session: &Session, files: BTreeSet<PathBuf>) -> Result<BTreeMap<PathBuf, Digest>, Failure> {
    let hashed = files.into_iter().map(|file| hash_file(&file).map(|digest| (file, digest)));
    let digests: BTreeMap<PathBuf, Digest> = hashed.collect::<Result<_, _>>()?;
    // Upload only one file for each digest, because the hub rejects concurrent uploads of the same contents.
    let distinct: BTreeMap<&Digest, &PathBuf> = digests.iter().map(|(file, digest)| (digest, file)).collect();
    let put = async |(digest, file): (&Digest, &PathBuf)| {
        session.client.put_file(*digest, file, Keep::WithJobs, Default::default()).await
    };
    futures::stream::iter(distinct).map(put).buffer_unordered(UPLOADS_MAX).try_collect::<Vec<u64>>().await?;
    Ok(digests)
}

/// Writes a line with the digest and the name of each file.
fn write_manifest(path: &Path, files: &[PathBuf], digests: &BTreeMap<PathBuf, Digest>) -> std::io::Result<()> {
    let mut manifest = Vec::new();
    for file in files {
        let name = file.file_name().unwrap_or_default().to_string_lossy().replace(char::is_control, " ");
        writeln!(manifest, "{} {name}", digests[file])?;
    }
    std::fs::write(path, manifest)
}

fn file_of(value: &Value) -> Option<&Path> {
    value.as_str()?.strip_prefix('@').map(Path::new)
}

/// Collects all strings nested in `value`.
fn strings(value: &mut Value) -> Vec<&mut Value> {
    match value {
        Value::String(_) => vec![value],
        Value::Array(items) => items.iter_mut().flat_map(strings).collect(),
        Value::Object(fields) => fields.values_mut().flat_map(strings).collect(),
        _ => Vec::new(),
    }
}

/// Expands the directories and patterns in every list.
fn expand(value: &mut Value) -> Result<(), Failure> {
    match value {
        Value::Object(fields) => fields.values_mut().try_for_each(expand),
        Value::Array(items) => {
            for mut item in std::mem::take(items) {
                expand(&mut item)?;
                match file_of(&item).filter(|path| !path.is_file()) {
                    Some(pattern) => items.extend(matches(pattern)?.iter().map(|file| format!("@{file}").into())),
                    None => items.push(item),
                }
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

fn matches(pattern: &Path) -> Result<Vec<String>, Failure> {
    each::matches(pattern).map_err(|detail| Failure::usage(format!("`@{}`: {detail}", pattern.display())))
}

/// If `spec` lists more files than the field allows, and the job kind accepts a manifest file instead, removes that
/// list from `spec` and returns its paths.
fn take_long_list(kind: &Kind, spec: &mut Value) -> Option<Vec<PathBuf>> {
    let accepts_manifest = kind.fields.iter().any(|field| field.name == MANIFEST);
    if !accepts_manifest || spec.get(MANIFEST).is_some() {
        return None;
    }
    for field in &kind.fields {
        if let Type::List(_, allowed_lengths) = &field.value
            && let Some(Value::Array(items)) = spec.get(field.name)
            && items.len() > *allowed_lengths.end()
            && let Some(files) = items.iter().map(|item| file_of(item).map(Path::to_owned)).collect()
        {
            spec.as_object_mut()?.remove(field.name);
            return Some(files);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_spec::fields::{list, optional};
    use serde_json::json;

    #[test]
    fn directories_and_patterns_expand_in_name_order() {
        let directory = tempfile::Builder::new().prefix("[1]").tempdir().expect("a directory");
        for name in ["b.nc", "a.nc", ".hidden.nc", "c.txt"] {
            std::fs::write(directory.path().join(name), name).expect("a file");
        }
        let root = directory.path().to_str().expect("UTF-8");
        let expanded = |item: String| {
            let mut spec = json!({"members": [item]});
            expand(&mut spec).map(|()| spec["members"].to_string().replace(&format!("@{root}/"), ""))
        };
        assert_eq!(expanded(format!("@{root}")).expect("files"), r#"["a.nc","b.nc","c.txt"]"#);
        let escaped = glob::Pattern::escape(root);
        assert_eq!(expanded(format!("@{escaped}/*.nc")).expect("files"), r#"["a.nc","b.nc"]"#);
        assert!(expanded(format!("@{escaped}/*.grib")).is_err());
    }

    #[test]
    fn only_a_list_over_its_limit_becomes_a_manifest() {
        let fields = vec![optional("members", list(Type::Blob, 1..=2), ""), optional(MANIFEST, Type::Blob, "")];
        let kind = Kind { name: "", summary: "", fields, variants: Vec::new(), example: Value::Null };
        assert_eq!(take_long_list(&kind, &mut json!({"members": ["@a", "@b"]})), None);
        let mut spec = json!({"members": ["@b", "@a", "@b"]});
        assert_eq!(take_long_list(&kind, &mut spec), Some(["b", "a", "b"].map(PathBuf::from).into()));
        assert_eq!(spec, json!({}));
    }
}
