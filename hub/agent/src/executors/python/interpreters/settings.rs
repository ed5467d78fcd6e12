//! Collects the settings with which an agent's owner tells the package installer `uv` where to find packages, such as
//! indexes, proxies and credentials. A build inherits none of the owner's other settings.

use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The prefixes of the environment variables that are passed to uv. They match case-insensitively.
const PREFIXES: [&str; 7] =
    ["UV_", "SSL_CERT_", "SSL_CLIENT_CERT", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"];
/// Variables that are not passed on, because a build has its own cache and configuration file.
const REPLACED: [&str; 2] = ["UV_CACHE_DIR", "UV_CONFIG_FILE"];

/// The package installer settings of the agent's owner, which builds of Python environments inherit.
#[derive(Serialize)]
pub struct Settings {
    pub variables: BTreeMap<String, String>,
    /// Configuration files to create in the build's home directory, as (relative path, contents). They are copied
    /// because the user that runs the build may not be allowed to read the originals.
    pub files: Vec<(&'static str, String)>,
}

impl Settings {
    /// The folder in the build's home directory that takes the place of `/etc`.
    pub const SYSTEM: &str = "etc";

    /// Reads the settings from this process's environment and the owner's configuration files.
    pub fn read() -> Settings {
        let is_wanted = |name: &str| PREFIXES.iter().any(|start| name.starts_with(start)) && !REPLACED.contains(&name);
        let path_in = |variable| std::env::var_os(variable).map(PathBuf::from);
        let home = std::env::home_dir().unwrap_or("/".into());
        let user_config = path_in("XDG_CONFIG_HOME").unwrap_or(home.join(".config")).join("uv/uv.toml");
        let files = [
            (".netrc", path_in("NETRC").unwrap_or(home.join(".netrc"))),
            (".config/uv/uv.toml", path_in("UV_CONFIG_FILE").unwrap_or(user_config)),
            ("etc/uv/uv.toml", "/etc/uv/uv.toml".into()),
        ];
        Settings {
            variables: crate::machine::variables().filter(|(name, _)| is_wanted(&name.to_uppercase())).collect(),
            files: files
                .into_iter()
                .filter_map(|(name, path)| Some((name, std::fs::read_to_string(path).ok()?)))
                .collect(),
        }
    }

    /// Returns the absolute paths that the settings mention, such as certificates and folders of wheels.
    pub fn paths(&self) -> impl Iterator<Item = PathBuf> {
        let quoted = self.files.iter().flat_map(|(_, text)| text.split(['"', '\'']));
        let listed = self.variables.values().flat_map(|value| value.split([',', ' ']).chain([&**value]));
        quoted
            .chain(listed)
            .map(|word| PathBuf::from(word.trim_start_matches("file://")))
            .filter(|path| path.is_absolute())
    }
}
