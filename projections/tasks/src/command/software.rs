//! Software that travels with a job: a container image or a conda environment.
//!
//! The client resolves either to a list of archives, and uploads them like inputs. Agents therefore need neither the network
//! nor credentials, and all of them run the same bytes.

use super::fields::formatted;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use forge_event::Digest;
use forge_spec::fields::{Type, list};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// Maximum number of layers or packages. Their digests have to fit into a spec.
pub const ARCHIVES_MAX: usize = 700;
/// Maximum size of [`Software::config`].
pub const CONFIG_BYTES_MAX: u64 = 4 << 20;
/// Maximum length of [`Software::name`].
pub const NAME_BYTES_MAX: usize = 1024;
/// The architecture of this build, as OCI names it.
pub const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

forge_spec::described! {
    /// A container image or a conda environment that the client has resolved to a fixed list of archives, and uploaded.
    #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
    pub struct Software {
        /// For display: an image's reference and digest, or the conda packages that were asked for.
        name: String = required(name()),
        /// The CPU architecture that the software is built for. Only agents with this architecture run the job.
        architecture: String = required(Type::Enum(&["amd64", "arm64"])),
        /// An image's OCI configuration, or an explicit conda list that names each archive.
        config: Digest = required(Type::Blob),
        /// The layers, or the conda packages and then the wheels, in the order in which they are installed.
        archives: Vec<Digest> = required(list(Type::Blob, 1..=ARCHIVES_MAX)),
    }
}

forge_spec::described! {
    /// A wheel that the client has built, because its package has none on the index.
    #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
    pub struct Wheel {
        /// The entry of `packages` that this wheel satisfies, without its environment marker.
        requirement: String = required(crate::python::fields::requirement()),
        /// The file's name.
        name: String = required(formatted("the name of a wheel", "a-1-py3-none-any.whl", json!({"maxLength": 255}), is_wheel_name)),
        /// The file's contents.
        blob: Digest = required(Type::Blob),
    }
}

/// Returns whether `text` is a file name that an installer takes for a wheel, and for nothing else.
pub fn is_wheel_name(text: &str) -> bool {
    text.len() <= 255
        && text.ends_with(".whl")
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-+!".contains(c))
}

fn name() -> Type {
    let accepts = |text: &str| (1..=NAME_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
    formatted(
        "1 to 1,024 bytes long, without control characters",
        "samtools",
        json!({"minLength": 1, "maxLength": NAME_BYTES_MAX}),
        accepts,
    )
}

impl Software {
    /// Returns the blobs that make up this software, and so identify it.
    pub fn blobs(&self) -> impl Iterator<Item = Digest> {
        self.archives.iter().copied().chain([self.config])
    }
}

/// How the archives are installed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Image,
    Conda,
}

impl Format {
    /// Returns what an agent lists among its software if it can install this format, such as `oci-amd64`.
    pub fn capability(self, architecture: &str) -> String {
        format!("{}-{architecture}", if self == Format::Image { "oci" } else { "conda" })
    }
}

/// Describes, for an error message, the kind of agent that a job needs if it requires this [`Format::capability`].
/// Returns `None` for any other software.
pub fn describe_agent(capability: &str) -> Option<String> {
    match capability.split_once('-').filter(|(_, architecture)| matches!(*architecture, "amd64" | "arm64"))? {
        ("oci", architecture) => Some(format!(
            "an {architecture} agent that may create user namespaces and has no launcher (a prefix for its commands), \
             or use conda packages instead of an image"
        )),
        ("conda", architecture) => Some(format!("an {architecture} agent that has micromamba on its PATH")),
        _ => None,
    }
}

/// The [`Software::config`] of a conda environment: an explicit list, with the wheels and variables in comments,
/// because conda's format has no place for them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CondaList {
    /// The URLs of the conda packages, each of which may end with `#` and a checksum.
    pub packages: Vec<String>,
    /// The file names of the wheels that pip installs after the conda packages.
    pub wheels: Vec<String>,
    /// The environment variables that tasks get.
    pub variables: BTreeMap<String, String>,
}

const WHEEL_PREFIX: &str = "# forge-wheel: ";
const VARIABLES_PREFIX: &str = "# forge-variables: ";

impl CondaList {
    /// Parses conda's `@EXPLICIT` list of package URLs, along with our additional lines for wheels and variables.
    ///
    /// # Errors
    /// If its variables are not a JSON object of strings.
    pub fn parse(text: &str) -> Result<CondaList, serde_json::Error> {
        let mut list = CondaList::default();
        for line in text.lines().map(str::trim) {
            if let Some(wheel) = line.strip_prefix(WHEEL_PREFIX) {
                list.wheels.push(wheel.into());
            } else if let Some(variables) = line.strip_prefix(VARIABLES_PREFIX) {
                list.variables.append(&mut serde_json::from_str(variables)?);
            } else if !line.is_empty() && !line.starts_with(['#', '@']) {
                list.packages.push(line.into());
            }
        }
        Ok(list)
    }
}

impl fmt::Display for CondaList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "@EXPLICIT")?;
        for url in &self.packages {
            writeln!(f, "{url}")?;
        }
        for wheel in &self.wheels {
            writeln!(f, "{WHEEL_PREFIX}{wheel}")?;
        }
        if !self.variables.is_empty() {
            writeln!(f, "{VARIABLES_PREFIX}{}", json!(self.variables))?;
        }
        Ok(())
    }
}

/// Returns whether an agent sets a variable for each task, whatever the job's software says.
pub fn is_task_variable(name: &str) -> bool {
    matches!(
        name,
        "CUDA_VISIBLE_DEVICES"
            | "HOME"
            | "PWD"
            | "TMPDIR"
            | "FORGE_ATTEMPT"
            | "FORGE_JOB"
            | "FORGE_SEED"
            | "FORGE_TASK"
    )
}
