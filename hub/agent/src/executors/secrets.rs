//! The secrets that an agent's owner provides for tasks. The hub learns only their names.

use crate::attempt::Attempt;
use crate::machine::Finding;
use crate::machine::stamp::Stamp;
use crate::runner::SandboxPolicy;
use forge_event::limits::{NAME_BYTES_MAX, WORDS_MAX};
use forge_event::{CommandConsent, FailureCode};
use forge_kernels::host::Stop;
use std::collections::BTreeMap;
use std::fmt;

/// Maximum size of a secret: half of what Linux allows in one environment variable.
const VALUE_BYTES_MAX: usize = 64 << 10;
/// Minimum size of a secret. A shorter value would turn up in ordinary output, which masking would then garble.
const VALUE_BYTES_MIN: usize = 8;

/// The secrets of one agent.
#[derive(Clone, Default)]
pub struct Secrets {
    /// The secrets' values, by project (as the owner wrote it) and name.
    values: BTreeMap<(String, String), String>,
    /// The files from which secrets were read, each with its size, mode and modification time at that moment, by which
    /// a later change is detected.
    files: Vec<(String, Option<Stamp>)>,
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.values.keys()).finish()
    }
}

impl Secrets {
    /// Reads secrets that are given as `[PROJECT:]NAME[=@FILE]`, from the environment variable `NAME` or from the file,
    /// which `policy` then hides. `PROJECT` is one of `projects`, and can be left out if there is only one.
    ///
    /// # Errors
    /// A message that names the secret, but never includes its value.
    pub fn read(given: &[String], projects: &[String], policy: &mut SandboxPolicy) -> Result<Secrets, String> {
        if given.len() > WORDS_MAX {
            return Err(format!("an agent can provide at most {WORDS_MAX} secrets"));
        }
        let mut secrets = Secrets::default();
        for text in given {
            if let Some((_, path)) = text.split_once("=@") {
                secrets.files.push((path.into(), Stamp::of(path)));
            }
            let (target, source) = match text.split_once('=') {
                Some((target, source)) => (target, Some(source)),
                None => (text.as_str(), None),
            };
            let (key, value) =
                read_one(target, source, projects, policy).map_err(|why| format!("secret `{target}`: {why}"))?;
            secrets.values.insert(key, value);
        }
        Ok(secrets)
    }

    /// Returns a warning for each secret whose file has changed since the agent started. The files are not read again:
    /// idle Python workers still have the old values, which would then not be masked in their output.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let changed = self.files.iter().filter(|(path, stamp)| Stamp::of(path).is_some_and(|now| Some(now) != *stamp));
        let remedy = "restart the agent to give tasks the new value";
        changed.map(|(path, _)| Finding::warning(format!("the secret in {path} has changed"), remedy)).collect()
    }

    pub(crate) fn names(&self) -> Vec<(String, String)> {
        self.values.keys().cloned().collect()
    }

    /// Returns the secrets with these names for the project of an attempt, as environment variables.
    pub(crate) fn select(&self, names: &[String], attempt: &Attempt) -> Result<Vec<(String, String)>, Stop> {
        let mut variables = Vec::new();
        for name in names {
            let Some(value) = offered(&self.values, name, attempt) else {
                let detail = format!("this agent has no secret `{name}` for the project");
                return Err(Stop::failed(FailureCode::SecretNotProvided, detail));
            };
            variables.push((name.clone(), value.clone()));
        }
        Ok(variables)
    }
}

/// Looks up the secret or volume that the agent's owner offers under `name` to the project of `attempt`. `offers` is
/// keyed by (project, name).
pub(super) fn offered<'a, T>(
    offers: &'a BTreeMap<(String, String), T>,
    name: &str,
    attempt: &Attempt,
) -> Option<&'a T> {
    let project = attempt.placement().project;
    let project_name = attempt.terms().map_or("", |terms| &terms.project_name);
    offers
        .iter()
        .find(|((offered_project, offered_name), _)| {
            offered_name == name && CommandConsent::is_entry_for(offered_project, project, project_name)
        })
        .map(|(_, value)| value)
}

/// Splits `[PROJECT:]NAME` into the project and the name. The project must be one of `projects`, and may be omitted if
/// that list has only one entry.
pub fn split_project<'a>(target: &'a str, projects: &'a [String]) -> Result<(&'a str, &'a str), String> {
    match (target.rsplit_once(':'), projects) {
        (Some((project, name)), _) if projects.iter().any(|allowed| allowed == project) => Ok((project, name)),
        (None, [only]) => Ok((only, target)),
        _ => Err(format!("expected PROJECT:NAME, with one of the allowed projects: {}", projects.join(", "))),
    }
}

/// Reads one secret, and returns `((project, name), value)`. `target` is `[PROJECT:]NAME`, and `source` is what follows
/// the `=`, if there is one.
fn read_one(
    target: &str,
    source: Option<&str>,
    projects: &[String],
    policy: &mut SandboxPolicy,
) -> Result<((String, String), String), String> {
    let (project, name) = split_project(target, projects)?;
    let is_word = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if !is_word || !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.starts_with("FORGE_") {
        return Err(format!(
            "a secret's name must consist of 1 to {NAME_BYTES_MAX} letters, digits and underscores, and must not start \
             with FORGE_"
        ));
    }
    let value = match source.map(|source| source.strip_prefix('@')) {
        None => std::env::var(name).map_err(|_| format!("set the environment variable {name}, or use {name}=@FILE"))?,
        Some(None) => return Err(format!("other users can see a value on the command line; use {name}=@FILE")),
        Some(Some(path)) => {
            policy.hide(path.as_ref());
            let text = std::fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))?;
            text.trim_end_matches(['\r', '\n']).to_owned()
        }
    };
    if !(VALUE_BYTES_MIN..=VALUE_BYTES_MAX).contains(&value.len()) || value.contains('\0') {
        return Err("a secret's value must be text of between 8 bytes and 64 KiB".into());
    }
    Ok(((project.into(), name.into()), value))
}
