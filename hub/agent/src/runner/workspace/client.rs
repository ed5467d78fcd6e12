//! The home folder of a workspace, and the paths at which its tasks see their folders.

use super::{Workspace, create_folder, is_root, last_name, parents};
use crate::runner::client_paths;
use crate::runner::message::{HOME, Mount, NOBODY, TMP, WORK};
use crate::runner::staging::Permission;
use forge_tasks::command::ClientPaths;
use rustix::fs::{AtFlags, Mode, OFlags, openat, symlinkat, unlinkat};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::fchown;
use std::path::Path;

const CACHE: &str = ".cache";

impl Workspace {
    /// Selects which absolute paths from the submitter's machine, such as their home folder, can also exist in the
    /// sandbox, and creates the folders that this needs. Without namespaces, none can.
    pub(super) fn prepare_client_paths(
        &self,
        wanted: &ClientPaths,
        mounts: &[Mount],
        image: Option<&str>,
    ) -> io::Result<ClientPaths> {
        if !self.profile.isolation.has_namespaces() {
            return Ok(ClientPaths::default());
        }
        let readable = &self.profile.readable;
        let client = client_paths::select(wanted, readable, mounts, image, self.workdir.is_some());
        if let Some(home) = &client.home {
            // A folder such as `~/.local` has to stay writable if the agent's software is mounted in it.
            let folders = client.folders.iter().map(|folder| &folder.path);
            for path in readable.iter().chain(folders).filter_map(|path| Path::new(path).strip_prefix(home).ok()) {
                self.create_parents(&format!("{HOME}/{}", path.display()))?;
            }
        }
        Ok(client)
    }

    /// Creates the tasks' `~/.cache`: a link to the cache folder that the agent keeps between tasks if there is one,
    /// and otherwise an empty folder.
    ///
    /// Call this only after the runner has created its mount points, so that none of them ends up inside the cache,
    /// whose contents earlier tasks control.
    pub(super) fn create_cache_folder(&mut self) -> io::Result<()> {
        let home = self.create_parents(&format!("{HOME}/"))?;
        let Some(path) = self.profile.cache_path() else {
            return create_folder(&home, CACHE, Permission::Writable).map(drop);
        };
        if symlinkat(&path, &home, CACHE).is_err() {
            self.unlinked_cache = Some(path);
        }
        Ok(())
    }

    /// Returns the absolute paths from the submitter's machine, such as their home folder, that also exist in the
    /// sandbox.
    pub fn client_paths(&self) -> &ClientPaths {
        &self.profile.commands.as_ref().expect("a workspace runs commands").client
    }

    /// Returns whether tasks start in their submitter's own folder.
    pub fn runs_in_place(&self) -> bool {
        self.profile.commands.as_ref().is_some_and(|commands| commands.folder.is_some())
    }

    /// Returns the working, home and temporary directories, as a task sees them.
    pub fn directories(&self) -> [String; 3] {
        match &self.profile.commands {
            Some(commands) if self.profile.isolation.has_namespaces() => {
                [commands.start_folder(), commands.home(), format!("/{TMP}")]
            }
            _ => [WORK, HOME, TMP].map(|name| self.path.join(name).to_string_lossy().into_owned()),
        }
    }

    /// Converts an absolute path, as a task sees it, into a path relative to the working directory. Returns `None` if
    /// it lies outside the working directory.
    pub fn locate(&self, absolute: &str) -> Option<String> {
        let [work, ..] = self.directories();
        let aliases = self.client_paths().folders.iter().map(|folder| (folder.path.as_str(), folder.input.as_str()));
        aliases.chain([(work.as_str(), ".")]).find_map(|(path, input)| {
            let rest = absolute.strip_prefix(path)?.strip_prefix('/')?;
            Some(if input == "." { rest.to_owned() } else { format!("{input}/{rest}") })
        })
    }

    /// Writes a file into the home directory, for the next task.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn add_setting(&self, path: &str, text: &str) -> io::Result<()> {
        let path = format!("{HOME}/{path}");
        let folder = self.create_parents(&path)?;
        // The file is always a new one, because another task with the same user may have put a link in its place.
        let name = last_name(&path);
        let _ = unlinkat(&folder, name, AtFlags::empty());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(openat(&folder, name, flags, Mode::from_raw_mode(0o600))?);
        if is_root() {
            fchown(&file, Some(NOBODY), None)?;
        }
        file.write_all(text.as_bytes())
    }

    /// Creates the folders of a path in the scratch directory, for tasks to write to, and opens the last.
    fn create_parents(&self, path: &str) -> io::Result<OwnedFd> {
        parents(path).try_fold(self.base.try_clone()?, |parent, path| {
            create_folder(&parent, last_name(path), Permission::Writable)
        })
    }
}
