//! The folders that an agent's owner offers to tasks. The hub learns only their names.

use super::secrets::{offered, split_project};
use crate::attempt::Attempt;
use crate::runner::{Mount, readable};
use forge_adapters::command::{WRITABLE, is_volume_name};
use forge_event::FailureCode;
use forge_event::limits::WORDS_MAX;
use forge_kernels::host::Stop;
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

/// By project, as its owner has listed it, and by what a job asks for: `NAME` or `NAME:rw`.
#[derive(Clone, Debug, Default)]
pub struct Volumes(BTreeMap<(String, String), Mount>);

impl Volumes {
    /// Reads volumes that are given as `[PROJECT:]NAME=PATH[:rw]`. Call it after [`hide`](crate::runner::hide).
    ///
    /// # Errors
    /// A message that names the volume.
    pub fn read(given: &[String], projects: &[String]) -> Result<Volumes, String> {
        if given.len() > WORDS_MAX / 2 {
            return Err(format!("an agent can offer at most {} volumes", WORDS_MAX / 2));
        }
        let mut volumes = Volumes::default();
        let add = |text| volumes.add(text, projects).map_err(|why| format!("volume `{text}`: {why}"));
        let folders = given.iter().map(String::as_str).map(add).collect::<Result<Vec<_>, _>>()?;
        match given.iter().zip(folders).find(|(_, folder)| volumes.can_be_redirected(folder)) {
            Some((text, _)) => Err(format!("volume `{text}` lies inside a writable one; offer only one of them")),
            None => Ok(volumes),
        }
    }

    /// Returns the volume's absolute path, with any links in it.
    fn add(&mut self, text: &str, projects: &[String]) -> Result<PathBuf, String> {
        let (target, folder) =
            text.split_once('=').ok_or("expected NAME=PATH, or NAME=PATH:rw if tasks may change it")?;
        let (project, name) = split_project(target, projects)?;
        if !is_volume_name(name) {
            return Err("a name consists of up to 64 letters, digits, hyphens and underscores".into());
        }
        let path = Path::new(folder.strip_suffix(WRITABLE).or(folder.strip_suffix(":ro")).unwrap_or(folder));
        let mount = mount_of(path)?;
        let path = std::path::absolute(path).map_err(|error| error.to_string())?;
        if folder.ends_with(WRITABLE) {
            self.0.insert((project.into(), format!("{name}{WRITABLE}")), Mount { is_writable: true, ..mount.clone() });
        }
        self.0.insert((project.into(), name.into()), mount).map_or(Ok(path), |_| Err("the name is used twice".into()))
    }

    /// Returns whether a path passes through a writable volume, where a task could put a link to anywhere.
    fn can_be_redirected(&self, path: &Path) -> bool {
        path.ancestors().filter_map(|step| Some((step.parent()?.canonicalize().ok()?, step.file_name()?))).any(
            |(folder, name)| {
                self.0.values().any(|volume| volume.is_writable && folder.starts_with(&volume.source))
                    || folder.join(name).read_link().is_ok_and(|target| self.can_be_redirected(&folder.join(target)))
            },
        )
    }

    pub(crate) fn names(&self) -> Vec<(String, String)> {
        self.0.keys().cloned().collect()
    }

    pub(crate) fn mounts(&self) -> Vec<Mount> {
        self.0.values().cloned().collect()
    }

    /// Returns the volumes that a job asks for, each with its name.
    pub(crate) fn select(&self, wanted: &[String], attempt: &Attempt) -> Result<Vec<(String, Mount)>, Stop> {
        let find = |wanted: &String| {
            let mount = offered(&self.0, wanted, attempt).filter(|mount| Path::new(&mount.source).is_dir());
            let missing = || {
                Stop::failed(
                    FailureCode::VolumeNotProvided,
                    format!("the volume `{wanted}` is not available on this agent"),
                )
            };
            Ok((wanted.trim_end_matches(WRITABLE).into(), mount.ok_or_else(missing)?.clone()))
        };
        wanted.iter().map(find).collect()
    }
}

/// Tasks see a folder under the path that its users know, which may contain links.
fn mount_of(folder: &Path) -> Result<Mount, String> {
    let source = folder.join(".").canonicalize().map_err(|error| error.to_string())?;
    let is_plain = folder.is_absolute() && !folder.components().any(|part| part == Component::ParentDir);
    let target: PathBuf = if is_plain { folder.components().collect() } else { source.clone() };
    if let Some(hidden) = readable::overlapping_hidden(&source) {
        return Err(format!("it overlaps {}, which tasks must not see; offer a folder next to that", hidden.display()));
    }
    let text = |path: PathBuf| path.into_os_string().into_string().map_err(|_| "the path is not UTF-8");
    Ok(Mount { source: text(source)?, target: text(target)?, is_writable: false })
}
