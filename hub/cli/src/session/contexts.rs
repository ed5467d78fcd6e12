//! Contexts: named hub URLs and credentials, stored in `contexts.toml`.

use crate::arguments::global::{Global, url_of};
use crate::terminal::fail::Failure;
use anyhow::Context as _;
use forge_log::files::check_owner;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

/// The URL used when none is configured.
const DEFAULT_URL: &str = "http://127.0.0.1:7400";

/// Connection settings for one cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Context {
    /// Node URLs entered by the user.
    pub urls: Vec<String>,
    /// Node URLs most recently advertised by the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub discovered: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Path to the CA certificate, in PEM format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    /// The `--data` directory of the hub, if this user has created it there with `forge hub start`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hub_data: Option<PathBuf>,
}

impl Context {
    /// Returns the URLs of all known nodes, those entered by the user first.
    pub fn nodes(&self) -> Vec<String> {
        let discovered = self.discovered.iter().filter(|url| !self.urls.contains(url));
        self.urls.iter().chain(discovered).cloned().collect()
    }
}

/// A context as printed by `forge context list`.
#[derive(Serialize)]
pub struct ContextView {
    pub name: String,
    pub current: bool,
    pub url: Option<String>,
    pub urls: Vec<String>,
    pub key: Option<String>,
    pub project: Option<String>,
    pub ca: Option<PathBuf>,
}

/// The contents of `contexts.toml`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    #[serde(default)]
    pub contexts: BTreeMap<String, Context>,
}

impl Contexts {
    /// Returns the configuration directory: `$FORGE_CONFIG_DIR`, `$XDG_CONFIG_HOME/forge` or `~/.config/forge`.
    pub fn directory() -> Result<PathBuf, Failure> {
        let path_in = |name: &str| std::env::var_os(name).filter(|v| !v.is_empty()).map(PathBuf::from);
        path_in("FORGE_CONFIG_DIR")
            .or_else(|| path_in("XDG_CONFIG_HOME").map(|d| d.join("forge")))
            .or_else(|| path_in("HOME").map(|d| d.join(".config/forge")))
            .ok_or_else(|| Failure::usage("could not determine the configuration directory; set FORGE_CONFIG_DIR"))
    }

    /// Loads the file. A missing file is treated as empty.
    pub fn load() -> Result<Contexts, Failure> {
        let path = Contexts::directory()?.join("contexts.toml");
        let text = match check_owner(&Contexts::directory()?)
            .and(check_owner(&path))
            .and_then(|()| std::fs::read_to_string(&path))
        {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Contexts::default()),
            Err(error) => return Err(anyhow::Error::new(error).context(format!("reading {}", path.display())).into()),
        };
        toml::from_str(&text).map_err(|e| Failure::usage(format!("{}: {}", path.display(), e.message())))
    }

    /// Replaces the file atomically. It contains API keys, so only its owner can read it.
    fn save(&self) -> Result<(), Failure> {
        let directory = Contexts::directory()?;
        let path = directory.join("contexts.toml");
        let write = || -> anyhow::Result<()> {
            std::fs::create_dir_all(&directory)?;
            let temporary = directory.join(format!("contexts.toml.{}", std::process::id()));
            create_private(&temporary)?.write_all(toml::to_string(self)?.as_bytes())?;
            std::fs::rename(&temporary, &path)?;
            Ok(())
        };
        write().with_context(|| format!("writing {}", path.display())).map_err(Failure::from)
    }

    /// Applies `change` under a file lock, and saves the result if it returns `true`.
    pub fn change(change: impl FnOnce(&mut Contexts) -> bool) -> Result<(), Failure> {
        let lock = Contexts::directory().ok().and_then(|directory| {
            std::fs::create_dir_all(&directory).ok()?;
            create_private(&directory.join("contexts.lock")).ok()
        });
        // Best effort: some file systems do not support locking.
        let _ = lock.as_ref().map(std::fs::File::lock);
        let mut contexts = Contexts::load()?;
        if change(&mut contexts) { contexts.save() } else { Ok(()) }
    }

    /// Adds or replaces a context and switches to it.
    pub fn save_context(name: &str, context: Context) -> Result<(), Failure> {
        Contexts::change(|contexts| {
            contexts.contexts.insert(name.into(), context);
            contexts.current = Some(name.into());
            true
        })
    }

    /// Saves a context under the name `base`, makes it the current one, and returns the name. If a context with a
    /// different API key has that name, `base-2`, `base-3` and so on are tried instead.
    pub fn add(base: &str, context: Context) -> Result<String, Failure> {
        let mut name = base.to_owned();
        let mut number = 1;
        Contexts::change(|contexts| {
            while contexts.contexts.get(&name).is_some_and(|existing| existing.key != context.key) {
                number += 1;
                name = format!("{base}-{number}");
            }
            contexts.contexts.insert(name.clone(), context);
            contexts.current = Some(name.clone());
            true
        })?;
        Ok(name)
    }

    /// Saves the node URLs advertised by a cluster, if they have changed.
    pub fn save_nodes(name: &str, nodes: Vec<String>) -> Result<(), Failure> {
        let is_new = |context: &Context| !nodes.is_empty() && context.discovered != nodes;
        // Check without the lock first, because usually nothing has changed.
        if !Contexts::load()?.contexts.get(name).is_some_and(is_new) {
            return Ok(());
        }
        Contexts::change(|contexts| {
            let Some(context) = contexts.contexts.get_mut(name) else { return false };
            context.discovered = nodes;
            true
        })
    }

    pub fn view(&self, name: &str, context: &Context) -> ContextView {
        ContextView {
            name: name.into(),
            current: self.current.as_deref() == Some(name),
            url: context.urls.first().cloned(),
            urls: context.nodes(),
            key: context.key.clone(),
            project: context.project.clone(),
            ca: context.ca.clone(),
        }
    }

    pub fn named(&self, name: &str) -> Result<&Context, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            let available = self.contexts.keys().cloned().collect::<Vec<_>>().join(", ");
            let failure = Failure::not_found(format!("context `{name}` not found"));
            if available.is_empty() {
                failure.with_fix("create one with `forge context set NAME --url …`")
            } else {
                failure.with_fix(format!("available contexts: {available}"))
            }
        })
    }
}

/// Creates a file that only this user can read, or truncates an existing one.
fn create_private(path: &Path) -> std::io::Result<std::fs::File> {
    use std::os::unix::fs::OpenOptionsExt;
    std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)
}

/// Resolves the context for this command. Flags override environment variables, which override the file.
pub fn resolve(global: &Global) -> Result<(String, Context), Failure> {
    let contexts = Contexts::load()?;
    let (name, mut context) = match global.context.as_ref().or(contexts.current.as_ref()) {
        Some(name) => match contexts.contexts.get(name) {
            Some(context) => (name.clone(), context.clone()),
            None if !global.url.is_empty() => (name.clone(), Context::default()),
            // This always fails, with an error that lists the available contexts.
            None => (name.clone(), contexts.named(name)?.clone()),
        },
        None => ("default".into(), Context::default()),
    };
    let saved_urls = context.nodes();
    let urls: Vec<String> = global.url.iter().filter(|u| !u.trim().is_empty()).cloned().collect();
    if !urls.is_empty() {
        // Forget the discovered nodes, because the given URLs may belong to a different cluster.
        context.urls = urls;
        context.discovered = Vec::new();
    }
    if context.urls.is_empty() {
        context.urls.push(DEFAULT_URL.into());
    }
    // An empty environment variable counts as unset.
    let given_key = global.key.as_ref().filter(|k| !k.trim().is_empty());
    if let Some(key) = given_key {
        context.key = Some(key.trim().to_string());
    }
    for url in &mut context.urls {
        *url = url_of(url);
    }
    // With a CA certificate, the client uses TLS even for an `http` URL. So drop the saved CA if the user has given
    // both a key and `http` URLs that the context does not know, which indicates another hub.
    let is_foreign = |url: &String| {
        url.starts_with("http://")
            && !saved_urls.contains(url)
            && !saved_urls.contains(&url.replace("//localhost:", "//127.0.0.1:"))
    };
    if given_key.is_some() && context.urls.iter().all(is_foreign) {
        context.ca = None;
    }
    if let Some(ca) = global.ca.as_ref().filter(|c| !c.is_empty()) {
        context.ca = Some(ca.into());
    }
    Ok((name, context))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_round_trip_through_toml() {
        let context = Context {
            urls: vec!["https://a:7400".into()],
            discovered: vec!["https://b:7400".into()],
            key: Some("fk".into()),
            project: None,
            ca: Some("ca.pem".into()),
            hub_data: None,
        };
        let contexts = Contexts { current: Some("dev".into()), contexts: [("dev".to_string(), context)].into() };
        let text = toml::to_string(&contexts).expect("contexts serialize");
        assert_eq!(toml::from_str::<Contexts>(&text).expect("contexts deserialize"), contexts);
    }
}
