//! Where a job's files are on the machine that has submitted it.

use super::check_path;
use super::fields::{folder, formatted};
use alloc::string::String;
use alloc::vec::Vec;
use forge_spec::fields::{Field, Type, list, optional};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The name of the spec's field that holds [`ClientPaths`]. Agents need not declare support for this field: one that
/// ignores it behaves like an agent whose sandbox has no namespaces.
pub(crate) const FIELD: &str = "client";
/// Maximum number of [`ClientPaths::folders`].
const FOLDERS_MAX: usize = 16;

forge_spec::described! {
    /// Paths on the machine that submitted the job, so that tasks can see their files at the same paths. They are not
    /// compared when results are reused, and are not part of any result.
    #[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
    pub struct ClientPaths {
        /// The home folder on the submitting machine. Tasks get an empty home folder at the same path.
        home: Option<String> = optional(path()),
        /// Input folders with their paths on the submitting machine. Tasks also see those inputs at these paths.
        folders: Vec<ClientFolder> = with_default(list(Type::Object(ClientFolder::fields()), 0..=FOLDERS_MAX), json!([])),
        /// The folder on the submitting machine in which the client saves the outputs. `forge job retry` saves them
        /// there too.
        save: Option<String> = optional(path()),
        /// Identifies the submitter's virtual environment, if all `packages` are pinned to the versions in it. Unless
        /// the job is verified, an agent may then reuse an environment that it has built with more packages from the
        /// same one.
        venv: Option<String> = optional(path()),
    }
}

forge_spec::described! {
    /// A folder of the inputs, and its path on the client.
    #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
    pub struct ClientFolder {
        /// The absolute path on the client.
        path: String = required(path()),
        /// The folder within the inputs, or `.`.
        input: String = required(folder()),
    }
}

fn path() -> Type {
    let keywords = json!({"minLength": 1, "maxLength": 4096});
    formatted("1 to 4,096 bytes long", "/users/ada", keywords, |text| (1..=4096).contains(&text.len()))
}

impl ClientPaths {
    pub(crate) fn field() -> Field {
        optional(
            FIELD,
            Type::Object(ClientPaths::fields()),
            "Paths on the machine that submits the job. If the agent's sandbox uses namespaces, tasks see their files \
             at the same paths, except for paths that the sandbox needs for itself.",
        )
    }

    /// Returns the folder among the inputs to which outputs are saved, unless that is their root or lies elsewhere.
    pub fn save_folder(&self) -> Option<&str> {
        let root = self.folders.iter().find(|folder| folder.input == ".")?;
        let folder = self.save.as_ref()?.strip_prefix(&root.path)?.strip_prefix('/')?;
        check_path(folder).ok().map(|()| folder)
    }
}
