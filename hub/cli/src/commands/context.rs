//! `forge context …`

use crate::arguments::global::Global;
use crate::session::contexts::{self, Context, ContextView, Contexts};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Column, column, field};
use crate::terminal::prompt::confirm;
use clap::Subcommand;
use serde_json::json;

#[derive(Subcommand)]
pub enum Verb {
    /// List contexts, or show one
    List {
        /// Show only this context
        name: Option<String>,
        /// Show only the context that commands use now
        #[arg(long, conflicts_with = "name")]
        current: bool,
        /// Also print the API key of the named context, or of the current one
        #[arg(long)]
        show_key: bool,
    },
    /// Switch to a context
    Use {
        /// Context name
        name: String,
    },
    /// Add or replace a context and switch to it, or change the URL of the current one
    #[command(after_help = "The context saves the values of --url, --key and --ca.

Examples:
  forge context set prod --url https://hub1:7400,https://hub2:7400 --key fk_… --ca ca.pem
  forge context set --url https://hub4:7400    after the current context's hub has moved")]
    Set {
        /// Context to add or replace; without it, only the URL of the current context changes
        name: Option<String>,
        /// Project that the key belongs to (informational only)
        #[arg(long, requires = "name")]
        project: Option<String>,
    },
    /// Remove a context
    Remove {
        /// Context name
        name: String,
    },
}

const LIST: &[Column<ContextView>] = &[
    field!("NAME", name),
    column("CURRENT", |context| if context.current { "✓".into() } else { String::new() }),
    field!("URLS", urls),
    field!("PROJECT", project),
];

const DETAILS: &[Column<ContextView>] =
    &[field!("name", name), field!("urls", urls), field!("key", key), field!("project", project), field!("ca", ca)];

fn redacted(view: ContextView) -> ContextView {
    ContextView { key: view.key.map(|_| "…".into()), ..view }
}

pub fn run(global: &Global, verb: Verb) -> CommandResult {
    let contexts = Contexts::load()?;
    match verb {
        Verb::List { name: None, current: false, show_key: false } => {
            let rows =
                Vec::from_iter(contexts.contexts.iter().map(|(name, context)| redacted(contexts.view(name, context))));
            output::list(global.format, &json!({"data": rows}), &rows, LIST);
        }
        Verb::List { name, show_key, .. } => {
            let (name, context) = match name {
                Some(name) => (name.clone(), contexts.named(&name)?.clone()),
                None => contexts::resolve(global)?,
            };
            let view = contexts.view(&name, &context);
            let view = if show_key { view } else { redacted(view) };
            output::object(global.format, &view, DETAILS);
        }
        Verb::Use { name } => {
            // Fails if there is no such context.
            contexts.named(&name)?;
            Contexts::change(|contexts| {
                contexts.current = Some(name);
                true
            })?;
        }
        Verb::Set { .. } if global.url.is_empty() => {
            return Err(Failure::usage("missing hub URL; pass `--url https://HOST:PORT`"));
        }
        Verb::Set { name: None, .. } => set_urls(global, &contexts)?,
        Verb::Set { name: Some(name), project } => {
            let absolute = |path: &String| std::path::absolute(path).unwrap_or_else(|_| path.into());
            let ca = global.ca.as_ref().filter(|c| !c.is_empty()).map(absolute);
            let urls = global.url.clone();
            let key = global.key.clone();
            let replaced = contexts.contexts.get(&name).filter(|old| (&old.urls, &old.key) != (&urls, &key));
            let replaced = replaced.map(|old| format!("context {name} ({}) and its key", old.urls.join(", ")));
            if let Some(replaced) = &replaced {
                confirm(global.yes, &format!("Replace {replaced}"))?;
            }
            Contexts::save_context(&name, Context { urls, key, project, ca, ..Context::default() })?;
            if let Some(replaced) = replaced {
                output::err(&format!("replaced {replaced}"));
            }
        }
        Verb::Remove { name } => {
            contexts.named(&name)?;
            confirm(global.yes, &format!("Remove context {name} and its key"))?;
            Contexts::change(|contexts| {
                contexts.current.take_if(|c| *c == name);
                contexts.contexts.remove(&name).is_some()
            })?;
        }
    }
    Ok(0)
}

/// Points the current context at the URLs of `--url`, and keeps its credentials.
fn set_urls(global: &Global, contexts: &Contexts) -> Result<(), Failure> {
    let is_http = |url: &String| reqwest::Url::parse(url).is_ok_and(|url| matches!(url.scheme(), "https" | "http"));
    if !global.url.iter().all(is_http) {
        return Err(Failure::usage("expected a URL such as https://HOST:7400"));
    }
    let current = global.context.clone().or(contexts.current.clone());
    let (Some(name), None, None) = (current, &global.key, &global.ca) else {
        return Err(Failure::usage("saving a new context, key or CA certificate needs the name of the context")
            .with_fix("run `forge context set NAME --url URL --key KEY`"));
    };
    let urls = global.url.clone();
    let updated_context = Context { urls, discovered: Vec::new(), ..contexts.named(&name)?.clone() };
    Contexts::change(|contexts| contexts.contexts.insert(name.clone(), updated_context).is_some())?;
    output::note(global.format, &format!("context \"{name}\" now uses {}", global.url.join(", ")));
    Ok(())
}
