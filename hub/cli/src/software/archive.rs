//! Finds an image in what `docker save`, `podman save` or `skopeo copy` has written. Nothing is extracted here.

use super::Found;
use crate::remote::{RemoteFile, private_folder};
use crate::terminal::fail::Failure;
use anyhow::{Context, Result, bail, ensure};
use forge_event::digest::hex;
use forge_hub::storage::blobs::BLOB_BYTES_MAX;
use forge_tasks::command::resolve_link;
use forge_tasks::command::software::CONFIG_BYTES_MAX;
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Maximum number of nested OCI indexes that are followed to find an image's manifest.
const NESTING_MAX: usize = 4;

/// Returns the file that a value of `--image` names, or `None` if it names an image in a registry.
pub fn path(image: &str) -> Option<&Path> {
    for transport in ["docker-archive:", "oci-archive:"] {
        if let Some(path) = image.strip_prefix(transport) {
            return Some(Path::new(path));
        }
    }
    let is_path = image.starts_with(['.', '/'])
        || [".tar", ".gz", ".tgz", ".sif", ".json", ".lock"].iter().any(|end| image.ends_with(end));
    if is_path { Some(Path::new(image)) } else { None }
}

/// Reads the image for an architecture from a Docker or OCI archive.
pub fn find(path: &Path, architecture: &str) -> Result<Found, Failure> {
    let folder = private_folder()?;
    let found = Archive::open(path, folder.path()).and_then(|archive| {
        let (config, layers) = archive.image(architecture)?;
        let config = archive.read(&config)?;
        let name =
            format!("{}@sha256:{}", path.file_name().unwrap_or_default().display(), hex(&Sha256::digest(&config)));
        let layer = |name: &String| {
            Ok(RemoteFile::local(archive.path.clone(), archive.range(name)?)
                .with_sha256(name.strip_prefix("blobs/sha256/")))
        };
        Found::image(name, config, layers.iter().map(layer).collect::<Result<_>>()?)
    });
    found.map(|found| Found { _folder: Some(folder), ..found }).map_err(|error| {
        Failure::usage(format!("cannot read the image {}: {error}", path.display()))
            .with_fix("write an archive with `docker save` or `skopeo copy`, or name an image in a registry")
    })
}

/// An uncompressed tar file, and where its members are.
struct Archive {
    path: PathBuf,
    members: BTreeMap<String, Range<u64>>,
}

impl Archive {
    /// Indexes a tar file. One that is compressed with gzip is first decompressed into the folder `temporary`.
    fn open(path: &Path, temporary: &Path) -> Result<Archive> {
        let mut path = path.canonicalize()?;
        let mut magic = [0; 2];
        File::open(&path)?.read_exact_at(&mut magic, 0)?;
        let is_gzip = magic == [0x1f, 0x8b];
        if is_gzip {
            let compressed = File::open(&path)?;
            path = temporary.join("image.tar");
            let mut plain = flate2::read::MultiGzDecoder::new(compressed).take(BLOB_BYTES_MAX);
            let bytes = std::io::copy(&mut plain, &mut File::create(&path)?)?;
            ensure!(
                bytes < BLOB_BYTES_MAX,
                "the decompressed archive exceeds the size limit; decompress it with gunzip first"
            );
        }
        let mut members = BTreeMap::new();
        let mut links = Vec::new();
        for entry in tar::Archive::new(File::open(&path)?).entries_with_seek()? {
            let entry = entry.context("the file is not a tar file")?;
            let name = entry.path()?.to_string_lossy().trim_start_matches("./").to_owned();
            let start = entry.raw_file_position();
            let Some(target) = entry.link_name()? else {
                members.insert(name, start..start.saturating_add(entry.size()));
                continue;
            };
            // Docker stores a layer that occurs twice as a link.
            if let Some(target) = resolve_link(&name, &target.to_string_lossy()) {
                links.push((name, target));
            }
        }
        for (name, target) in links {
            if let Some(range) = members.get(&target).cloned() {
                members.insert(name, range);
            }
        }
        Ok(Archive { path, members })
    }

    fn range(&self, name: &str) -> Result<Range<u64>> {
        self.members.get(name).cloned().with_context(|| format!("the archive has no `{name}`"))
    }

    /// Returns the contents of a small member, such as a manifest.
    fn read(&self, name: &str) -> Result<Vec<u8>> {
        let Range { start, end } = self.range(name)?;
        ensure!(end - start <= CONFIG_BYTES_MAX, "`{name}` exceeds {} MiB", CONFIG_BYTES_MAX >> 20);
        let mut contents = vec![0; (end - start) as usize];
        File::open(&self.path)?.read_exact_at(&mut contents, start)?;
        Ok(contents)
    }

    /// Returns the paths, within the archive, of the image's configuration file and of its layers.
    fn image(&self, architecture: &str) -> Result<(String, Vec<String>)> {
        let parse = |name: &str| {
            serde_json::from_slice::<Value>(&self.read(name)?).with_context(|| format!("`{name}` is not JSON"))
        };
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        // Docker's format lists the files directly.
        if self.members.contains_key("manifest.json") {
            let [image] = &list(&parse("manifest.json")?)[..] else { bail!("the archive must have exactly one image") };
            return Ok((text(&image["Config"]), list(&image["Layers"]).iter().map(text).collect()));
        }

        // An OCI archive has an index, which may lead through further indexes to the image's manifest.
        let blob_path = |descriptor: &Value| format!("blobs/{}", text(&descriptor["digest"]).replace(':', "/"));
        let mut document = parse("index.json")?;
        for _ in 0..NESTING_MAX {
            let mut entries = list(&document["manifests"]);
            entries
                .retain(|entry| entry.get("platform").is_none_or(|platform| platform["architecture"] == architecture));
            entries.dedup_by_key(|entry| blob_path(entry));
            // Stop at the manifest, which has no such entries. Any other dead end is reported below.
            let [entry] = &entries[..] else { break };
            document = parse(&blob_path(entry))?;
        }
        ensure!(document.get("layers").is_some(), "the archive must have exactly one image for {architecture}");
        Ok((blob_path(&document["config"]), list(&document["layers"]).iter().map(blob_path).collect()))
    }
}
