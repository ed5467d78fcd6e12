//! What surrounds every page: navigation, the log's position, and the person's menu.

use crate::assets;
use crate::session::Session;
use crate::spec_form::inline_code;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use forge_api::readable::credits;
use forge_api::summary::grouped;
use forge_api::{Code, Problem};
use maud::{DOCTYPE, Markup, PreEscaped, html};

/// The pages in the navigation: path, name, and the scopes of which a key needs one.
const TABS: [(&str, &str, &[&str]); 6] = [
    ("/", "Overview", &["jobs:read"]),
    ("/jobs", "Jobs", &["jobs:read"]),
    ("/agents", "Agents", &["agents:admin"]),
    ("/log", "Log", &["jobs:read", "audit:read"]),
    ("/ledger", "Ledger", &["ledger:read"]),
    ("/cluster", "Cluster", &["cluster:admin", "audit:read"]),
];

/// A page without its frame.
pub struct Page<'p> {
    pub title: &'p str,
    /// The path in [`TABS`] that the page belongs to.
    pub tab: &'static str,
    /// The command that answers the same question.
    pub command: &'p str,
    /// Whether the page can change while somebody looks at it.
    pub is_live: bool,
    pub main: Markup,
}

/// Puts a page into its frame.
pub fn page(session: &Session, page: Page<'_>) -> Response {
    let Page { title, tab, command, is_live, main } = page;
    let is_live = is_live && session.past.is_none();
    let header = html! {
        header class="navbar" {
            (brand())
            nav aria-label="Main" {
                @for (path, name, scopes) in TABS {
                    @if session.may(scopes) {
                        a href=(path) aria-current=[(path == tab).then_some("page")] { (name) }
                    }
                }
            }
            span class="log-index" title={ "Log index, as node " (session.version.node) " has it" } {
                @if is_live {
                    span class="status live" { "Live" }
                    span class="status warn" role="status" { "The hub does not answer" }
                } @else {
                    span class="muted" { "Log" }
                }
                " "
                span #index class="id" { (grouped(session.index)) }
            }
            (menu(session))
        }
    };
    let footer = html! {
        footer class="footer" {
            span {
                "The same in a terminal: "
                code {
                    (command)
                    @if session.past.is_some() { " --at " (session.index) }
                }
            }
            span { "As of log " (grouped(session.index)) }
            span { "Answered by " (session.version.node) }
        }
    };
    let page = html! {
        (header)
        main #main { (main) }
        (footer)
    };
    let body = html! {
        a class="skip-link" href="#main" { "Skip to content" }
        @match &session.past {
            Some(moment) => {
                (moment.line(&session.clock, session.index, &session.path, session.api.now()))
                (moment.keep(page))
            }
            None => { (page) }
        }
    };
    document(title, session.theme, is_live, body).into_response()
}

fn document(title: &str, theme: Option<&str>, is_live: bool, body: Markup) -> Html<String> {
    let page = html! {
        (DOCTYPE)
        html lang="en" data-theme=[theme] {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Forge Hub" }
                link rel="icon" href=(assets::path("icon.svg")) type="image/svg+xml";
                link rel="stylesheet" href=(assets::path("style.css"));
                script src=(assets::path("live.js")) type="module" {}
            }
            body data-live[is_live] { (body) }
        }
    };
    Html(page.into_string())
}

fn brand() -> Markup {
    html! {
        a class="brand" href="/" { (PreEscaped(assets::LOGO)) "Forge Hub" }
    }
}

/// Who is logged in, and the settings of the browser.
fn menu(session: &Session) -> Markup {
    let Session { key, project, projects, path, .. } = session;
    html! {
        details class="menu" {
            summary { (project.name) }
            div {
                p class="muted" { "Logged in with the key “" (key.label) "” (" (key.id) ")" }
                p { (credits(&project.available)) " credits left" }
                form method="post" action="/settings" {
                    input type="hidden" name="back" value=(path);
                    @if !projects.is_empty() {
                        label {
                            "Project"
                            select name="project" {
                                @for one in projects {
                                    option value=(one.id) selected[one.id == project.id] { (one.name) " (" (one.id) ")" }
                                }
                            }
                        }
                        button { "Show this project" }
                    }
                }
                form method="post" action="/settings" class="row" {
                    input type="hidden" name="back" value=(path);
                    @for (theme, name) in [("light", "Light"), ("dark", "Dark"), ("", "As the system")] {
                        button class="link" name="theme" value=(theme) aria-pressed=(theme == session.theme.unwrap_or("")) {
                            (name)
                        }
                    }
                }
                form method="post" action="/logout" {
                    button class="link" { "Log out" }
                }
            }
        }
    }
}

/// A page for somebody who is not logged in.
pub fn standalone(title: &str, theme: Option<&str>, content: Markup) -> Response {
    let body = html! {
        main class="standalone" {
            (brand())
            h1 { (title) }
            (content)
        }
    };
    document(title, theme, false, body).into_response()
}

/// What went wrong, and what helps.
pub fn problem(problem: &Problem, theme: Option<&str>) -> Response {
    let is_unknown = problem.code == Code::OutcomeUnknown;
    let content = html! {
        p {
            @if is_unknown { "If you changed something, look whether it was done before you try again." } @else { (inline_code(&sentence(&problem.detail))) }
        }
        @if !problem.fix.is_empty() {
            h2 { "What helps" }
            ul {
                @for fix in &problem.fix {
                    li { (inline_code(&sentence(fix))) }
                }
            }
        }
        p class="row" {
            a class="btn" href="/" { "Overview" }
            a class="btn" href="/jobs" { "Jobs" }
        }
    };
    let body = problem.to_value();
    let title = match body["title"].as_str() {
        _ if is_unknown => "The hub did not answer in time",
        title => title.unwrap_or("Something went wrong"),
    };
    let mut response = standalone(title, theme, content);
    *response.status_mut() = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}

/// A text of the API as a sentence.
pub fn sentence(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().map(|first| first.to_uppercase().collect::<String>()).unwrap_or_default();
    let end = if text.is_empty() || text.ends_with(['.', '!', '?', ':', '`']) { "" } else { "." };
    format!("{first}{}{end}", letters.as_str())
}

/// A page that leads to `path` at once.
pub fn reload(path: &str) -> Response {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                title { "Forge Hub" }
                meta http-equiv="refresh" content=(format!("0;url={path}"));
            }
            body {
                a href=(path) { "Continue" }
            }
        }
    };
    Html(page.into_string()).into_response()
}
