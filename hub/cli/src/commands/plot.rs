//! `forge job plot`: downloads a result, and the data that its plot needs.

use super::{CommandResult, Session};
use crate::client::{Client, Request};
use crate::fail::Failure;
use crate::{ids, output, plot};
use anyhow::Context as _;
use forge_api::map::Map;
use forge_event::Digest;
use std::path::Path;

/// Draws a job's result into a file.
pub async fn run(session: &Session, id: &str, file: &Path) -> CommandResult {
    if file.extension().is_some_and(|ending| !ending.eq_ignore_ascii_case("svg")) {
        return Err(
            Failure::usage(format!("{} would contain SVG", file.display())).with_fix("name a file that ends with .svg")
        );
    }
    let client = &session.client;
    let id = ids::JOB.find(client, id).await?;
    let document = client.json::<serde_json::Value>(Request::get(format!("/v1/jobs/{id}/result"))).await?;
    let array = match plot::blob_of(&document).and_then(|digest| digest.parse().ok()) {
        Some(digest) => Some(download(client, &digest).await?),
        None => None,
    };
    let map =
        Map::of(&client.json::<serde_json::Value>(Request::get(format!("/v1/jobs/{id}"))).await?["metadata"]["grid"]);
    let svg = plot::draw(&document, array.as_deref(), map.as_ref()).map_err(|e| Failure::usage(e.to_string()))?;
    std::fs::write(file, svg).with_context(|| format!("writing {}", file.display()))?;
    output::out(&format!("{}\n", file.display()));
    Ok(0)
}

async fn download(client: &Client, digest: &Digest) -> Result<Vec<u8>, Failure> {
    let folder = tempfile::tempdir().context("making a folder")?;
    let file = folder.path().join("array");
    client.get_blob(digest, &file).await?;
    Ok(std::fs::read(&file).with_context(|| format!("reading {}", file.display()))?)
}
