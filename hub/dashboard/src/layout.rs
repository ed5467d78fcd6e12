//! The page layout (navigation bar, user menu and footer), and the pages that are shown without it, such as errors.

use crate::assets;
use crate::components::plain_sentence;
use crate::links::{self, event_link};
use crate::session::Session;
use axum::http::StatusCode;
use axum::response::{self, IntoResponse, Response};
use forge_api::readable::grouped;
use forge_api::{Code, Problem};
use forge_event::Permission;
use maud::{DOCTYPE, Html, html};

/// Navigation tabs: path and label. The viewer gets those that they may open.
const TABS: [(&str, &str); 6] = [
    ("/", "Overview"),
    ("/jobs", "Jobs"),
    ("/agents", "Agents"),
    ("/log", "Log"),
    ("/ledger", "Ledger"),
    ("/cluster", "Cluster"),
];

/// The navigation tabs for someone who has logged in with a provider's API key, each as a path and a label.
const PROVIDER_TABS: [(&str, &str); 3] = [("/agents", "Agents"), ("/providers", "Earnings"), ("/log", "Log")];

/// Returns the paths and labels of the viewer's tabs.
pub fn tabs(session: &Session) -> impl Iterator<Item = (&'static str, &'static str)> {
    let has_overview = session.may(Permission::ReadJobs) || session.may(Permission::ObserveCluster);
    let all = if session.is_provider() { &PROVIDER_TABS[..] } else { &TABS };
    all.iter().copied().filter(move |(path, _)| match *path {
        "/" => has_overview,
        // A key that can do nothing else gets the ledger even if its project has unlimited credits.
        "/ledger" if has_overview && !session.shows_credits() => false,
        _ => links::may_open(session, path),
    })
}

/// The content of a page, without the layout.
pub struct Page<'p> {
    pub title: &'p str,
    /// Path of the tab in [`TABS`] to highlight.
    pub tab: &'static str,
    /// The equivalent CLI command, shown in the footer.
    pub command: &'p str,
    /// Whether the page subscribes to live updates.
    pub is_live: bool,
    pub main: Html,
}

/// Renders a page inside the layout.
pub async fn page(session: &Session, page: Page<'_>) -> Response {
    let Page { title, tab, command, is_live, main } = page;
    // A page that answers a form has that form's URL, so it cannot be fetched again.
    let is_live = is_live && session.past.is_none() && session.rejected.is_none();
    let lacks_quorum = session.past.is_none() && !session.api.has_quorum();
    let header = html! {
        header class="navbar" {
            (brand())
            nav aria-label="Main" {
                @for (path, name) in tabs(session) {
                    a href=(path) aria-current=[(path == tab).then_some("page")] { (name) }
                }
                a href="/docs" { "API docs" }
            }
            span class="log-index" title={ "Log index on node " (session.version.node) } {
                @if is_live {
                    // Both states are rendered. The browser shows the one that fits its connection to the hub.
                    @if lacks_quorum {
                        span class="status error connected" { "No quorum" }
                    } @else {
                        span class="status live connected" { "Live" }
                    }
                    span class="status warn" role="status" { "Waiting for the hub" }
                } @else {
                    span class="muted" { "Log index" }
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
                "CLI: "
                code {
                    (command)
                    @if session.past.is_some() { " --at " (session.index) }
                }
            }
            span { "Log index " (event_link(session.index)) }
            span { "Served by " (session.version.node) }
        }
    };
    let page = html! {
        (header)
        main #main {
            @if lacks_quorum {
                p #no-quorum class="failure rejection" role="alert" {
                    "This node cannot reach a majority of the cluster. The page shows what the node last knew, and \
                     nothing can be changed until the majority is back."
                }
            }
            @if let Some(rejected) = &session.rejected { (rejected.notice([].iter())) }
            (main)
        }
        (footer)
    };
    let page = links::resolve(session, page).await;
    let page = match &session.past {
        Some(past) => {
            let banner = past.banner(&session.clock, session.index, &session.path, session.api.now());
            let banner = links::resolve(session, banner).await;
            html! { (banner) (past.rewrite_links(page)) }
        }
        None => page,
    };
    let body = html! { a class="skip-link" href="#main" { "Skip to content" } (page) };
    document(title, session.theme, is_live, body).into_response()
}

/// Wraps `body` in an HTML document that loads the dashboard's assets.
fn document(title: &str, theme: Option<&str>, is_live: bool, body: Html) -> response::Html<String> {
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
    response::Html(page.into_string())
}

fn brand() -> Html {
    html! {
        a class="brand" href="/" { (Html::from_already_escaped_const(assets::LOGO)) "Forge Hub" }
    }
}

/// Renders the user menu: current API key, project switcher, theme and logout.
fn menu(session: &Session) -> Html {
    let Session { key, project, projects, path, .. } = session;
    let selected = project.as_ref().map(|project| &project.id);
    html! {
        details class="menu" {
            summary { (project.as_ref().map_or(&key.label, |project| &project.name)) }
            div {
                @if let Some((name, role)) = key.user_name.as_ref().zip(key.role) { p { strong { (name) } " (" (role) ")" } }
                p class="muted" { "API key: " (key.label) " (" (key.id) ")" }
                @if let Some(amount) = project.as_ref().and_then(|project| session.credits(&project.available)) {
                    p { "Available credits: " (amount) }
                }
                form method="post" action="/settings" {
                    input type="hidden" name="back" value=(path);
                    @if !projects.is_empty() {
                        label {
                            "Project"
                            select name="project" {
                                @for choice in projects {
                                    option value=(choice.id) selected[Some(&choice.id) == selected] {
                                        (choice.name) " (" (choice.id) ")"
                                    }
                                }
                            }
                        }
                        button { "Switch project" }
                    }
                }
                form method="post" action="/settings" class="row" {
                    input type="hidden" name="back" value=(path);
                    @for (theme, name) in [("light", "Light"), ("dark", "Dark"), ("", "System")] {
                        button class="link" name="theme" value=(theme)
                            aria-pressed=(theme == session.theme.unwrap_or("")) {
                            (name)
                        }
                    }
                }
                @if !session.is_relayed {
                    form method="post" action="/logout" { button class="link" { "Log out" } }
                }
            }
        }
    }
}

/// Renders a page that needs no session and has no navigation.
pub fn standalone(title: &str, theme: Option<&str>, content: Html) -> Response {
    let body = html! {
        main class="standalone" {
            (brand())
            h1 { (title) }
            (content)
        }
    };
    document(title, theme, false, body).into_response()
}

/// Renders an error page.
pub fn problem(problem: &Problem, theme: Option<&str>) -> Response {
    let is_outcome_unknown = problem.code == Code::OutcomeUnknown;
    let content = html! {
        p {
            @if is_outcome_unknown {
                "Your change may or may not have been applied. Check before you try again."
            } @else {
                // The detail of a problem with fields starts with a JSON pointer, which means nothing here.
                (plain_sentence(problem.errors.first().map_or(&problem.detail, |error| &error.detail)))
            }
        }
        @if !problem.suggestions.is_empty() {
            h2 { "Suggestions" }
            ul {
                @for step in &problem.suggestions {
                    li { (plain_sentence(&step.change)) }
                }
            }
        }
        p class="row" {
            a class="btn" href="/" { "First page" }
        }
    };
    let title = if is_outcome_unknown { "Request timed out" } else { problem.title() };
    let mut response = standalone(title, theme, content);
    *response.status_mut() = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}

/// Renders a page that immediately navigates to `path`. Unlike an HTTP redirect, this makes the next request same-site,
/// so the browser sends its `SameSite=Strict` session cookie.
pub fn client_redirect(path: &str) -> Response {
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
    response::Html(page.into_string()).into_response()
}
