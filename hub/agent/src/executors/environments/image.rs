//! Unpacks a container image. Of its configuration only `ENV` applies, as with `apptainer exec`.

use super::build::{Builder, failed, unwritable};
use super::installed::Installed;
use crate::attempt::AgentHost;
use crate::runner::{Access, Action, layers};
use forge_kernels::host::Stop;
use forge_tasks::command::software::{CONFIG_BYTES_MAX, Software};
use serde::Deserialize;

/// Docker's default `PATH`, for an image that sets none.
const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The folders that exist both in an image and in the sandbox's own root. They are merged by mounting each of the
/// image's entries separately, so `MERGED_ENTRIES_MAX` limits the number of those entries.
const MERGED_FOLDERS: [&str; 4] = ["/", "/dev", "/etc", "/task"];
const MERGED_ENTRIES_MAX: usize = 2048;

/// The part of a container image's configuration that the agent reads. Source: `config.md` of the OCI Image Format
/// Specification.
#[derive(Deserialize)]
struct Configuration {
    config: Option<Execution>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Execution {
    env: Option<Vec<String>>,
}

/// Unpacks a job's container image.
///
/// # Errors
/// If the image is invalid, or cannot be downloaded or written.
pub fn install(builder: &Builder, image: &Software, host: &mut dyn AgentHost) -> Result<Installed, Stop> {
    tracing::info!(image = image.name, "unpacking an image for a job's container");
    let configuration: Configuration = serde_json::from_slice(&host.blobs().whole(&image.config, CONFIG_BYTES_MAX)?)
        .map_err(|error| failed(&format!("invalid image configuration: {error}")))?;
    let archives = image.archives.iter().enumerate().map(|(layer, digest)| (layers::path(layer), *digest));
    let mut build = builder.start(Access::default(), archives, host)?;
    build.step("unpack", Action::Unpack { layer_count: image.archives.len() }, host)?;

    let mut installed = builder.create().map_err(unwritable)?;
    build.move_out(layers::ROOT, installed.prefix()).map_err(unwritable)?;
    let merged_listings =
        MERGED_FOLDERS.iter().flat_map(|name| layers::resolve(installed.prefix(), name.as_ref())?.read_dir());
    if merged_listings.flatten().nth(MERGED_ENTRIES_MAX).is_some() {
        return Err(failed(&format!(
            "the image has more than {MERGED_ENTRIES_MAX} entries in {}",
            MERGED_FOLDERS.join(", ")
        )));
    }
    let variables = configuration.config.and_then(|config| config.env).unwrap_or_default();
    let variables = variables.iter().filter_map(|variable| variable.split_once('='));
    installed.variables.insert("PATH".into(), SEARCH_PATH.into());
    installed.variables.extend(variables.map(|(name, value)| (name.into(), value.into())));
    installed.is_image = true;
    build.finish(installed)
}
