//! The paths that an agent's owner hides from tasks, and the additional paths that the owner lets tasks read.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// An environment variable of the agent that lists further paths that programs may read, separated by colons.
pub(super) const READABLE_VARIABLE: &str = "FORGE_SANDBOX_READ";

/// The rules of an agent's owner on which of this machine's files sandboxed programs may read, and which are hidden
/// from them. They apply to all sandboxes of the agent.
///
/// An agent hides its own data directory automatically, but does not know about other agents or nodes in the same
/// process. Code that starts several of them must hide all their data directories in each agent's policy.
///
/// # Examples
///
/// ```
/// let mut config = forge_agent::AgentConfig::new("/opt/lab/agents/1");
/// config.policy.grant("/opt/lab".as_ref());
/// config.policy.hide("/opt/lab/agents".as_ref());
/// ```
#[derive(Clone, Debug, Default)]
pub struct SandboxPolicy {
    hidden: BTreeSet<PathBuf>,
    granted: BTreeSet<PathBuf>,
    protected_programs: BTreeSet<PathBuf>,
    /// Whether a container's `/tmp` and `/dev/shm` are never cleaned, because another process's tasks may use them.
    pub skips_container_cleanup: bool,
}

impl SandboxPolicy {
    /// Lets sandboxed programs read and execute a file or directory.
    pub fn grant(&mut self, path: &Path) {
        if let Ok(path) = std::path::absolute(path) {
            self.granted.insert(path);
        }
    }

    /// Keeps a file or directory out of every sandbox, even if it lies beneath a readable path. It need not exist yet.
    pub fn hide(&mut self, path: &Path) {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.into());
        // Resolve the links in as much of the path as exists.
        for ancestor in path.ancestors() {
            if let Ok(real) = ancestor.canonicalize()
                && let Ok(rest) = path.strip_prefix(ancestor)
            {
                self.hidden.insert(real.join(rest));
                return;
            }
        }
    }

    /// Adds a program that the agent runs and that tasks must not be able to change. It need not be on the `PATH`.
    pub(crate) fn protect(&mut self, program: &Path) {
        if let Ok(program) = std::path::absolute(program) {
            self.protected_programs.insert(program);
        }
    }

    /// Returns the hidden paths, which are absolute and contain no links.
    pub(super) fn hidden(&self) -> impl Iterator<Item = &PathBuf> {
        self.hidden.iter()
    }

    pub(super) fn protected_programs(&self) -> impl Iterator<Item = &PathBuf> {
        self.protected_programs.iter()
    }

    /// Returns the additional paths that the agent's owner lets sandboxed programs read: those granted in this policy,
    /// and those listed in `FORGE_SANDBOX_READ`.
    pub(crate) fn all_granted(&self) -> Vec<PathBuf> {
        self.granted.iter().cloned().chain(listed_in(READABLE_VARIABLE)).collect()
    }

    /// Returns the granted paths except those on a hung file system, which would block every sandbox.
    pub(super) fn granted(&self) -> Vec<PathBuf> {
        self.all_granted().into_iter().filter(|path| crate::machine::mounts::responds(path)).collect()
    }
}

/// Returns the absolute paths in an environment variable such as `PATH`.
pub(super) fn listed_in(variable: &str) -> Vec<PathBuf> {
    std::env::split_paths(&std::env::var_os(variable).unwrap_or_default()).filter(|path| path.is_absolute()).collect()
}
