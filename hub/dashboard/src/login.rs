//! Login, logout and per-browser settings.

use crate::Site;
use crate::api::{Api, with_query};
use crate::components::inline_code;
use crate::forms::Form;
use crate::layout;
use crate::security::PageResult;
use crate::session::{Cookies, Session, cookie, theme};
use crate::tokens::Tokens;
use axum::extract::{Query, State};
use axum::http::{Extensions, HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use forge_api::cluster::Version;
use forge_api::project::Key;
use forge_api::{Code, Problem, key};
use maud::html;
use std::collections::HashMap;
use std::sync::Arc;

const SESSION_LIFETIME: forge_event::DurationMs = forge_event::DurationMs(7 * 86_400_000);
/// Lifetime of the settings cookies: one year.
const SETTINGS_MAX_AGE_S: u32 = 365 * 86_400;

/// The single-use login links that a local hub prints when it starts. They keep the API key itself out of the URL.
///
/// # Examples
/// ```
/// let path = forge_dashboard::LoginLinks::default().add([7; 16], "fk_example");
/// assert!(path.starts_with("/login?once=") && !path.contains("fk_example"));
/// ```
#[derive(Clone, Debug, Default)]
pub struct LoginLinks(Arc<Tokens>);

impl LoginLinks {
    /// Creates a link that logs in with `key`, and returns its path. `secret` must be random.
    pub fn add(&self, secret: [u8; 16], key: &str) -> String {
        format!("/login?once={}", self.0.add(secret, key, None))
    }

    /// Consumes a link and returns its API key, or a message for the user.
    fn take(&self, secret: &str) -> Result<String, &'static str> {
        let gone = "This login link has already been used. Run `forge dashboard` instead.";
        Ok(self.0.remove(secret).ok_or(gone)?.key)
    }
}

/// Shows the login page, or logs in with a single-use link.
pub async fn show(
    State(node): State<Arc<Site>>,
    Query(query): Query<HashMap<String, String>>,
    headers: HeaderMap,
    context: Extensions,
) -> PageResult {
    let next = query.get("next").map_or("", String::as_str);
    match query.get("once").map(|secret| node.login_links.take(secret)) {
        None => Ok(page(&headers, next, None)),
        Some(Err(message)) => Ok(page(&headers, next, Some(message))),
        Some(Ok(key)) => Ok(start_session(&node, &key, next, &context).await?),
    }
}

/// Handles the login form.
pub async fn log_in(State(node): State<Arc<Site>>, headers: HeaderMap, context: Extensions, form: Form) -> PageResult {
    let next = form.get("next");
    match start_session(&node, form.get("key"), next, &context).await {
        Ok(response) => Ok(response),
        Err(problem) if problem.code == Code::Unauthenticated => {
            let mut page = page(&headers, next, Some(&format!("Login failed: {}.", problem.detail)));
            *page.status_mut() = StatusCode::UNAUTHORIZED;
            Ok(page)
        }
        Err(other) => Err(other.into()),
    }
}

/// Validates the API key, starts a session for it and redirects to `next`.
async fn start_session(node: &Arc<Site>, secret: &str, next: &str, context: &Extensions) -> Result<Response, Problem> {
    let parsed = key::parse(secret).map_err(|error| Problem::new(Code::Unauthenticated, error))?;
    let id = parsed.id;
    let api = Api::new(node.clone(), secret, context)?;
    // The request fails unless the key is valid.
    let _: Key = api.get(format!("/v1/keys/{id}")).await?;
    let version: Version = api.get("/version").await?;
    let mut response = Redirect::to(&local_path(next)).into_response();
    let token = node.sessions.add(rand::random(), parsed, (node.now)().after(SESSION_LIFETIME));
    set_cookie(node, &mut response, &Cookies::of(&version).session, &token, None);
    Ok(response)
}

/// Turns untrusted input into a path on this site, to prevent open redirects.
///
/// Browsers treat `//host` and `/\host` as another site, and ignore tab characters.
fn local_path(text: &str) -> String {
    let text = text.trim_start_matches(['/', '\\']);
    if text.is_ascii() && !text.contains(|c: char| c.is_control()) { format!("/{text}") } else { "/".into() }
}

/// Renders the login form. `next` is the path to open after the login.
fn page(headers: &HeaderMap, next: &str, error: Option<&str>) -> Response {
    layout::standalone(
        "Log in",
        theme(headers),
        html! {
            form method="post" action="/login" {
                input type="hidden" name="next" value=(next);
                label {
                    "API key"
                    input
                        name="key"
                        type="password"
                        autocomplete="current-password"
                        placeholder="fk_…"
                        required
                        autofocus
                        aria-describedby=[error.map(|_| "error")];
                }
                @if let Some(error) = error {
                    p #error role="alert" {
                        span class="status error" { span { (inline_code(error)) } }
                    }
                }
                button class="primary" { "Log in" }
            }
            p class="muted small" {
                "A new hub writes its first key to "
                code { "admin.key" }
                " in its data directory, and "
                code { "forge dashboard" }
                " logs you in from the command line. Create more keys with "
                code { "forge key create" }
                "."
            }
        },
    )
}

/// Logs out by ending the session. It sends no request with the session's API key, because someone who has stolen the
/// session could otherwise prevent the logout by exhausting that key's rate limit.
pub async fn log_out(State(node): State<Arc<Site>>, headers: HeaderMap, context: Extensions) -> PageResult {
    let anonymous = Api::new(node.clone(), "", &context)?;
    let version: Version = anonymous.get("/version").await?;
    let name = Cookies::of(&version).session;
    node.sessions.remove(cookie(&headers, &name).unwrap_or_default());
    let mut response = Redirect::to("/login").into_response();
    set_cookie(&node, &mut response, &name, "", Some(0));
    Ok(response)
}

/// Stores the selected theme or project in a cookie.
pub async fn change_settings(State(node): State<Arc<Site>>, session: Session, form: Form) -> Response {
    let mut response = Redirect::to(&local_path(form.get("back"))).into_response();
    for (field, cookie) in [("theme", "forge-theme"), ("project", &Cookies::of(&session.version).project)] {
        if let Some(value) = form.find(field) {
            // Any other character could inject attributes into the cookie, so such a value clears the setting.
            let value = if value.bytes().all(|b| b.is_ascii_alphanumeric()) { value } else { "" };
            set_cookie(&node, &mut response, cookie, value, Some(SETTINGS_MAX_AGE_S));
        }
    }
    response
}

/// Sets an `HttpOnly`, `SameSite=Strict` cookie. Without `seconds` it expires when the browser closes.
fn set_cookie(node: &Site, response: &mut Response, name: &str, value: &str, seconds: Option<u32>) {
    let mut cookie = format!("{name}={value}; Path=/; HttpOnly; SameSite=Strict");
    if let Some(seconds) = seconds {
        cookie += &format!("; Max-Age={seconds}");
    }
    if node.serves_tls {
        cookie += "; Secure";
    }
    if let Ok(value) = HeaderValue::try_from(cookie) {
        response.headers_mut().append(header::SET_COOKIE, value);
    }
}

/// Returns the URL of a login page that redirects to `path` afterwards.
pub fn path_to(path: &str) -> String {
    with_query("/login", [("next", path.trim_matches('/'))])
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::KeyId;
    use forge_event::digest::hex;

    #[test]
    fn login_link_works_only_once() {
        let links = LoginLinks::default();
        let path = links.add([7; 16], "fk_…");
        let secret = path.strip_prefix("/login?once=").expect("login path");
        assert_eq!(links.take(secret).as_deref(), Ok("fk_…"));
        assert!(links.take(secret).is_err());
    }

    #[test]
    fn key_evicts_only_its_own_links() {
        let links = LoginLinks::default();
        let spelled = |label: &str, id| key::compose(label, KeyId(id), &[7; key::SECRET_BYTES]);
        links.add([255; 16], &spelled("quiet", 1));
        for number in 0..5000u128 {
            links.add(number.to_le_bytes(), &spelled(&number.to_string(), 2));
        }
        assert_eq!(links.take(&hex(&[255; 16])), Ok(spelled("quiet", 1)));
        assert!(links.take(&hex(&[0; 16])).is_err());
    }

    #[test]
    fn login_never_redirects_to_another_site() {
        assert_eq!(local_path("jobs/j1?a=b"), "/jobs/j1?a=b");
        for text in ["//evil.example", "/\\evil.example", "\\\\evil.example"] {
            assert_eq!(local_path(text), "/evil.example");
        }
        assert_eq!(local_path("/\t/evil.example"), "/");
    }
}
