//! Where a job's files are on the machine that has submitted it.

use super::check_path;
use super::fields::{folder, formatted};
use alloc::string::String;
use alloc::vec::Vec;
use forge_spec::fields::{Field, Type, list, optional};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The name of the spec's field. An agent that ignores it acts like one without namespaces, so it is no feature.
pub(crate) const FIELD: &str = "client";
/// Maximum number of [`ClientPaths::folders`].
const FOLDERS_MAX: usize = 16;

forge_spec::described! {
    /// The client's own paths. They are not compared for reuse, and are part of no result.
    #[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
    pub struct ClientPaths {
        /// The client's home folder. Tasks get an empty one there.
        home: Option<String> = optional(path()),
        /// Where tasks also see their inputs.
        folders: Vec<ClientFolder> = with_default(list(Type::Object(ClientFolder::fields()), 0..=FOLDERS_MAX), json!([])),
        /// Where the client saves the outputs. `forge job retry` does the same.
        save: Option<String> = optional(path()),
        /// Identifies the virtual environment from which all `packages` are pinned. Unverified calls may then run in one
        /// that an agent has built with more of its packages.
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
            "The paths on the client's machine. A sandbox with namespaces has the same ones, unless it needs them itself.",
        )
    }

    /// Returns the folder among the inputs to which outputs are saved, unless that is their root or lies elsewhere.
    pub fn save_folder(&self) -> Option<&str> {
        let root = self.folders.iter().find(|folder| folder.input == ".")?;
        let folder = self.save.as_ref()?.strip_prefix(&root.path)?.strip_prefix('/')?;
        check_path(folder).ok().map(|()| folder)
    }
}
