//! `--image`, `--conda` and `--packages`: resolves a job's software to exact files, and uploads the files that the hub
//! does not have yet.

mod archive;
mod conda;
mod environment_file;
mod image_settings;
pub mod packages;
mod pip;
mod registry;
mod requirements;
mod uv;

use crate::remote::{self, RemoteFile};
use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output;
use clap::Args;
use forge_event::Digest;
use forge_tasks::command::software::{ARCHITECTURE, ARCHIVES_MAX, NAME_BYTES_MAX, Software};
use serde_json::{Value, json};
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Maximum length of a warning that quotes an image's configuration.
const WARNING_BYTES_MAX: usize = 1024;

#[derive(Args)]
#[group(multiple = false)]
pub struct SoftwareOptions {
    /// Use this container image, from a registry or an archive such as `docker save` writes
    #[arg(long)]
    image: Option<String>,
    /// Use these conda packages: a spec such as 'gdal>=3.9', or an environment file (repeatable)
    #[arg(long, value_name = "SPEC")]
    conda: Vec<String>,
    /// Use these Python packages: a requirement such as 'numpy>=2', a requirements file, or a project's folder (repeatable)
    #[arg(long, value_name = "SPEC")]
    packages: Vec<String>,
}

#[derive(clap::Subcommand)]
pub enum Verb {
    /// Copy an image or packages to the hub, and print their exact versions as JSON for reuse
    Resolve(Resolve),
}

#[derive(Args)]
#[command(mut_group("SoftwareOptions", |group| group.required(true)))]
#[command(after_help = "Examples:
  forge software resolve --conda environment.yml > tools.json
  forge run --conda tools.json -- samtools version

`forge run` resolves its software by itself. Use this to give several jobs the same versions. The
hub keeps the files for a day, and for as long as it keeps a job that has used them.")]
pub struct Resolve {
    #[command(flatten)]
    software: SoftwareOptions,
    /// CPU architecture of the agents that will run the software [default: this machine's]
    #[arg(long, value_parser = ["amd64", "arm64"])]
    architecture: Option<String>,
}

/// A container image or conda environment that has been resolved to a list of files, which have not been copied to the
/// hub yet. Copying them yields a [`Software`].
struct Found {
    name: String,
    architecture: String,
    config: Vec<u8>,
    archives: Vec<RemoteFile>,
    /// Holds the archives, if they had to be decompressed or built.
    _folder: Option<tempfile::TempDir>,
}

impl Found {
    /// Checks that an image is for a supported platform, and warns about its settings that have no effect.
    fn image(name: String, config: Vec<u8>, archives: Vec<RemoteFile>) -> anyhow::Result<Found> {
        let parsed: Value = serde_json::from_slice(&config)?;
        let [os, architecture] = ["os", "architecture"].map(|field| parsed[field].as_str().unwrap_or("unknown"));
        anyhow::ensure!(
            os == "linux" && matches!(architecture, "amd64" | "arm64"),
            "the image is for {os}/{architecture}; expected linux/amd64 or linux/arm64"
        );
        for warning in image_settings::warnings(&parsed["config"]) {
            output::warn(&forge_api::text::clean(&warning, WARNING_BYTES_MAX));
        }
        Ok(Found { name, architecture: architecture.into(), config, archives, _folder: None })
    }
}

/// Returns the architecture (`amd64` or `arm64`) of the agents that have this CPU class. Without a class, returns this
/// machine's architecture.
pub fn architecture(cpu_class: Option<&str>) -> &'static str {
    match cpu_class {
        Some("neon") => "arm64",
        Some(_) => "amd64",
        None => ARCHITECTURE,
    }
}

impl SoftwareOptions {
    /// Reads the values of `--packages`.
    pub fn requirements(&self) -> Result<packages::VirtualEnvironment, Failure> {
        packages::VirtualEnvironment::read(&self.packages)
    }

    /// Returns the values of `--image` or `--conda`, joined with commas. The string is empty if neither option was
    /// given.
    pub fn given(&self) -> String {
        output::join(self.image.iter().chain(&self.conda), ", ", String::clone)
    }

    /// Checks that the files named by `--image` and `--conda` can be read. Returns `true` if such a file is JSON, which
    /// means that it is the output of `forge software resolve` and needs no further resolving.
    pub fn check_files(&self) -> Result<bool, Failure> {
        let image = self.image.iter().filter_map(|image| archive::path(image));
        for path in image.chain(self.conda.iter().filter(|text| conda::is_file(text)).map(Path::new)) {
            let mut first_byte = [0];
            File::open(path)
                .and_then(|mut file| file.read(&mut first_byte))
                .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;
            let is_json = first_byte == *b"{";
            if is_json {
                if self.conda.len() > 1 {
                    let detail = format!(
                        "{} has been resolved by `forge software resolve`, so it cannot be combined with another \
                         `--conda`",
                        path.display()
                    );
                    return Err(Failure::usage(detail));
                }
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Finds the image or the conda environment, and copies it to the hub. Returns the name of the spec's field for it
    /// and that field's value, or `None` if no software was requested.
    pub async fn resolve(
        &self,
        session: &Session,
        architecture: &str,
    ) -> Result<Option<(&'static str, Software)>, Failure> {
        let given = self.given();
        let (field, noun) = if self.image.is_some() { ("image", "layer") } else { ("conda", "package") };
        let found = match &self.image {
            None if self.conda.is_empty() => return Ok(None),
            // The file describes software that has already been resolved.
            _ if self.check_files()? => return read_resolved(&given).map(|software| Some((field, software))),
            None => conda::find(&self.conda, architecture, session.global.format).await?,
            Some(image) if let Some(path) = archive::path(image) => archive::find(path, architecture)?,
            Some(image) => registry::find(image, architecture).await?,
        };
        if !(1..=ARCHIVES_MAX).contains(&found.archives.len()) {
            return Err(Failure::usage(format!(
                "`--{field} {given}` has {} {noun}s; expected 1 to {ARCHIVES_MAX}",
                found.archives.len()
            )));
        }
        let archives = remote::copy_all(session, &found.archives, noun).await?.iter().map(|blob| blob.digest).collect();
        let config = Digest::of(&found.config);
        let file = if self.image.is_some() { "image.json" } else { "conda.txt" };
        session.client.put_bytes(&config, Some(file), found.config.into()).await?;
        let name = forge_api::text::clean(&found.name, NAME_BYTES_MAX);
        Ok(Some((field, Software { name, architecture: found.architecture, config, archives })))
    }
}

fn read_resolved(path: &str) -> Result<Software, Failure> {
    let read = std::fs::read(path).and_then(|text| Ok(serde_json::from_slice(&text)?));
    read.map_err(|error| {
        Failure::usage(format!("cannot read {path}: {error}")).with_fix("create the file with `forge software resolve`")
    })
}

/// Runs `forge software resolve`: copies the software to the hub, and prints its exact description as JSON.
pub async fn resolve(session: &Session, Resolve { software, architecture }: Resolve) -> CommandResult {
    if !software.packages.is_empty() {
        output::json(&json!(software.requirements()?.resolve(session).await?));
        return Ok(0);
    }
    let resolved = software.resolve(session, architecture.as_deref().unwrap_or(ARCHITECTURE)).await?;
    output::json(&json!(resolved.map(|(_, software)| software)));
    Ok(0)
}
