//! The files that a result names.

use super::Shown;
use crate::api::with_query;
use crate::components::{Properties, link, name_of};
use forge_api::job::Job;
use forge_api::readable::bytes;
use serde_json::Value;

/// Fields of result documents that name files, with a word for each and the ending of its name.
const FILES: [(&str, &str, &str); 5] = [
    ("C", "The matrix", "npy"),
    ("eofs", "The patterns", "npy"),
    ("pcs", "Their time series", "npy"),
    ("elt", "Loss of each storm", "csv"),
    ("output", "The video", ""),
];

/// The address under which a browser gets a file of a result.
pub fn address(job: &Job, document: &Value, field: &str) -> Option<String> {
    let digest = document[field]["digest"].as_str()?;
    let (_, _, ending) = FILES.iter().find(|(name, ..)| *name == field)?;
    let ending = if ending.is_empty() { document["container"].as_str()? } else { ending };
    let name = format!("{}.{ending}", name_of(job));
    Some(with_query(&format!("/files/{digest}"), [("name", &*name)]))
}

/// Links to the files.
pub fn show(job: &Job, document: &Value) -> Shown {
    let mut links = Properties::new();
    for (field, name, _) in FILES {
        let size = document[field]["bytes"].as_u64().map(bytes);
        links = links
            .add_if_some(name, size.zip(address(job, document, field)).map(|(size, address)| link(&address, size)));
    }
    Shown { side: vec![("Files", links)], ..Shown::default() }
}
