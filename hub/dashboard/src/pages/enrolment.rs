//! Adding agents: the form that creates an enrolment token, the command that uses it, and the active tokens.

use super::providers;
use crate::api::with_query;
use crate::components::{link, page_header, table};
use crate::forms::Form;
use crate::forms::action::Action;
use crate::forms::input::Input;
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse, Redirect};
use forge_api::agent::{Enrolment, Provider};
use forge_api::requests::{EnrolmentRequest, ProviderRequest};
use forge_api::{Code, Problem, page};
use forge_event::Permission;
use maud::{Html, html};
use std::collections::BTreeMap;

/// Number of active tokens that are listed.
const TOKENS_MAX: &str = "100";
const COLUMNS: [(&str, &str); 5] =
    [("Token", ""), ("Provider", ""), ("Agents", "num"), ("Expires", "num hide-sm"), ("Actions", "num")];

fn may_invite(session: &Session) -> bool {
    session.may_change(Permission::ManageAgents)
}

pub fn add_button(session: &Session) -> Html {
    html! { @if may_invite(session) { a class="btn primary" href="/agents/new" { "Add agents" } } }
}

/// Renders the page for adding agents: the form that creates an enrolment token, and the active tokens.
pub async fn show(session: Session) -> PageResult {
    let providers = providers::by_id(&session).await?;
    let active_tokens_path = with_query("/v1/agents/enrolments", [("state", "active"), ("limit", TOKENS_MAX)]);
    let tokens: page::Page<Enrolment> = session.api.get(active_tokens_path).await?;
    let main = html! {
        (page_header("Add agents", Some(link("/agents", "Back to agents")), html! {}))
        p class="intro" {
            "An agent joins the cluster with an enrolment token. Create one here to get the command for the new machine."
        }
        @if may_invite(&session) { (form(&session, &providers)) }
        @if !tokens.data.is_empty() {
            section #tokens {
                h2 { "Active tokens" }
                p class="muted" {
                    "Revoking a token here leaves its agents running. If it has leaked, run "
                    code { "forge invite revoke ID --with-agents" } "."
                    @if tokens.next_page_token.is_some() { " " code { "forge invite list" } " lists more." }
                }
                (table(&COLUMNS, tokens.data.iter().map(|token| row(&session, token, &providers))))
            }
        }
    };
    let command = "forge invite --provider";
    Ok(layout::page(&session, Page { title: "Add agents", tab: "/agents", command, is_live: false, main }).await)
}

/// Renders the form that creates a token. Only an operator can add a provider or enrol anchors.
fn form(session: &Session, providers: &BTreeMap<String, Provider>) -> Html {
    let is_operator = session.may(Permission::ControlTrust);
    let mut owners =
        Vec::from_iter(providers.values().map(|one| (one.id.clone(), format!("{} ({})", one.name, one.id))));
    let first_owner = owners.first().map(|(id, _)| id.clone()).unwrap_or_default();
    if is_operator {
        owners.push((String::new(), "New provider".into()));
    }
    let owner = Input::text("provider", "Provider").choices(owners).help("The owner of the machines.");
    let mut action = Action::new("/agents/new").input(owner, first_owner);
    if is_operator {
        action = action.input(Input::text("name", "Name of the new provider"), "my-machines");
    }
    let machines = Input::text("reusable", "Machines")
        .choices([("", "One"), ("true", "Any number")])
        .help("A token for one machine expires after 15 minutes, and one for any number after 7 days.");
    action = action.input(machines, "");
    if is_operator {
        let trust = Input::text("anchor", "Trust").choices([("", "Spot-checked"), ("true", "Anchor")]).help(
            "An anchor’s result is trusted when agents disagree on a built-in kind of job, so use it only for machines \
             that you operate.",
        );
        action = action.input(trust, "");
    }
    action.form(session, "Create token", "primary")
}

fn agents_url(token: &Enrolment) -> String {
    with_query("/agents", [("enrolment", &*token.id)])
}

fn row(session: &Session, token: &Enrolment, providers: &BTreeMap<String, Provider>) -> Html {
    html! {
        tr id={ "token-" (token.id) } {
            th scope="row" {
                span class="id" { (token.id) }
                @if let Some(name) = &token.name { " " (name) }
                @if token.anchor { small { "anchor" } }
            }
            td class="wrap" { (providers.get(&token.provider).map_or(&token.provider, |provider| &provider.name)) }
            td class="num" { (link(&agents_url(token), token.usage())) }
            td class="num hide-sm" { @if let Some(at) = &token.expires_at { (session.clock.minutes(at)) } @else { "Never" } }
            td class="num" {
                @if may_invite(session) {
                    (Action::new(format!("/enrolments/{}/revoke", token.id)).form(session, "Revoke", "link"))
                }
            }
        }
    }
}

/// Creates a token, and its provider if that is new, and shows how to use it.
pub async fn create(session: Session, form: Form) -> PageResult {
    let provider = match (form.non_empty("provider"), form.non_empty("name")) {
        (Some(id), _) => id,
        (None, Some(name)) => session.api.post::<Provider>("/v1/providers", &ProviderRequest { name }, None).await?.id,
        (None, None) => return Err(Problem::new(Code::InvalidRequest, "choose a provider, or name a new one").into()),
    };
    let flag = |name: &str| Some(form.get(name) == "true");
    let request = EnrolmentRequest {
        provider,
        reusable: flag("reusable"),
        anchor: flag("anchor"),
        ..EnrolmentRequest::default()
    };
    let token: Enrolment = session.api.post("/v1/agents/enrolments", &request, None).await?;
    // A request that was repeated after a leader change returns no secret.
    let lost =
        || Problem::new(Code::Internal, format!("the secret of token {} was lost; create another token", token.id));
    let secret = token.token.as_deref().ok_or_else(lost)?;
    let project = session.project.as_ref().map_or("PROJECT", |project| &project.id);
    let main = html! {
        (page_header("Add agents", Some(link("/agents/new", "Back to tokens")), html! {}))
        section #start {
            h2 { "Start the agent" }
            p {
                @if token.max_uses == Some(1) { "Run this on the new machine. " } @else { "Run this on each new machine. " }
                "The token will not be shown again"
                @if let Some(at) = &token.expires_at { ", and expires at " (session.clock.minutes(at)) } "."
            }
            pre class="copy" tabindex="0" { "FORGE_AGENT_TOKEN=" (secret) " forge agent run" }
        }
        section #consent {
            h2 { "Commands and Python" }
            p {
                "By default, an agent runs only the built-in kinds. To let it run the code of "
                @if let Some(project) = &session.project { "project “" (project.name) "”" } @else { "a project" } ", add "
                code class="nowrap" { "--allow-project " (project) } " above, and have the project trust the provider:"
            }
            p { "Whoever has the token can then read the data of the project’s jobs, and run code in its Python clients." }
            pre class="copy" tabindex="0" { "forge project set " (project) " --allow-provider " (token.provider) }
        }
        div class="actions" { a class="btn primary" href=(agents_url(&token)) { "View new agents" } }
    };
    let command = format!("forge invite --provider {}", token.provider);
    Ok(layout::page(&session, Page { title: "Add agents", tab: "/agents", command: &command, is_live: false, main })
        .await)
}

pub async fn revoke(session: Session, Path(id): Path<u64>) -> PageResult {
    session.api.send(Method::DELETE, &format!("/v1/agents/enrolments/{id}"), HeaderMap::new(), Body::empty()).await?;
    Ok(Redirect::to("/agents/new").into_response())
}
