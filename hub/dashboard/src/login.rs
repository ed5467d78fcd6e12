//! Logging in and out, and the settings of a browser.

use crate::Site;
use crate::api::{Api, with_query};
use crate::layout;
use crate::security::PageResult;
use crate::session::{Cookies, Session, theme};
use axum::body::{Body, to_bytes};
use axum::extract::{Query, State};
use axum::http::{Extensions, HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use forge_api::cluster::Version;
use forge_api::project::Key;
use forge_api::{Code, Problem, key};
use forge_event::digest::hex;
use maud::html;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

const FORM_BYTES_MAX: usize = 1 << 20;
/// Links that were not used yet. The oldest gives way to a new one.
const LINKS_MAX: usize = 64;
/// How long a browser keeps the settings. Units: seconds.
const YEAR_S: u32 = 365 * 86_400;

/// Links that log in once, without showing the API key.
#[derive(Clone, Debug, Default)]
pub struct LoginLinks(Arc<Mutex<Vec<(String, String)>>>);

impl LoginLinks {
    /// The path of a new link. `secret` must be random.
    pub fn add(&self, secret: [u8; 16], key: &str) -> String {
        let mut links = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if links.len() >= LINKS_MAX {
            links.remove(0);
        }
        let secret = hex(&secret);
        let path = format!("/login?once={secret}");
        links.push((secret, key.into()));
        path
    }

    /// The API key of a link, which is void from now on.
    fn take(&self, secret: &str) -> Option<String> {
        let mut links = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let at = links.iter().position(|(known, _)| known == secret)?;
        Some(links.swap_remove(at).1)
    }
}

/// Reads a form that a browser sent.
///
/// # Errors
/// If it is too long, or breaks off.
pub async fn form(body: Body) -> Result<Vec<(String, String)>, Problem> {
    let bytes = to_bytes(body, FORM_BYTES_MAX).await;
    let bytes = bytes.map_err(|_| Problem::new(Code::PayloadTooLarge, "the form is too long, or was cut off"))?;
    Ok(form_urlencoded::parse(&bytes).into_owned().collect())
}

/// The value of a form's field; empty without it.
pub fn field<'f>(form: &'f [(String, String)], name: &str) -> &'f str {
    form.iter().find(|(given, _)| given == name).map_or("", |(_, value)| value.trim())
}

/// The login page, or a login by a link.
pub async fn show(
    State(node): State<Arc<Site>>,
    Query(query): Query<HashMap<String, String>>,
    headers: HeaderMap,
    context: Extensions,
) -> PageResult {
    let next = query.get("next").map_or("", String::as_str);
    match query.get("once").map(|secret| node.login_links.take(secret)) {
        None => Ok(page(&headers, next, None)),
        Some(None) => Ok(page(
            &headers,
            next,
            Some("This link was used already. Log in with an API key instead: `forge context show` prints yours."),
        )),
        Some(Some(key)) => Ok(enter(&node, &key, next, &context).await?),
    }
}

/// Checks the API key in the login form, and keeps it in a cookie.
pub async fn log_in(State(node): State<Arc<Site>>, headers: HeaderMap, context: Extensions, body: Body) -> PageResult {
    let form = form(body).await?;
    let next = field(&form, "next");
    match enter(&node, field(&form, "key"), next, &context).await {
        Ok(entered) => Ok(entered),
        Err(refused) if refused.code == Code::Unauthenticated => {
            let mut page = page(&headers, next, Some(&format!("That did not work: {}.", refused.detail)));
            *page.status_mut() = StatusCode::UNAUTHORIZED;
            Ok(page)
        }
        Err(other) => Err(other.into()),
    }
}

async fn enter(node: &Arc<Site>, secret: &str, next: &str, context: &Extensions) -> Result<Response, Problem> {
    let id = key::parse(secret).map_err(|why| Problem::new(Code::Unauthenticated, why))?.id;
    let api = Api::new(node.clone(), secret, None, context)?;
    let _: Key = api.get(format!("/v1/keys/{id}")).await?;
    let version: Version = api.get("/version").await?;
    let mut response = Redirect::to(&own_path(next)).into_response();
    set_cookie(node, &mut response, &Cookies::of(&version).key, secret, None);
    Ok(response)
}

/// A path of this site, whatever the text is. Browsers read `//host` and `/\host` as another site, and ignore tabs.
fn own_path(text: &str) -> String {
    let text = text.trim_start_matches(['/', '\\']);
    if text.is_ascii() && !text.contains(|c: char| c.is_control()) { format!("/{text}") } else { "/".into() }
}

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
                        span class="status error" { (error) }
                    }
                }
                button class="primary" { "Log in" }
            }
            p class="muted small" {
                "A new hub writes its first key to "
                code { "admin.key" }
                " in its data folder; "
                code { "forge dev" }
                " prints a link. More keys: "
                code { "forge key create" }
                "."
            }
        },
    )
}

/// Forgets the API key.
pub async fn log_out(State(node): State<Arc<Site>>, session: Session) -> Response {
    let mut response = Redirect::to("/login").into_response();
    set_cookie(&node, &mut response, &Cookies::of(&session.version).key, "", Some(0));
    response
}

/// Sets the colours, or the project that the pages show.
pub async fn change_settings(State(node): State<Arc<Site>>, session: Session, body: Body) -> PageResult {
    let form = form(body).await?;
    let mut response = Redirect::to(&own_path(field(&form, "back"))).into_response();
    let is_word = |text: &&str| text.bytes().all(|b| b.is_ascii_alphanumeric());
    if let Some((_, theme)) = form.iter().find(|(name, _)| name == "theme") {
        set_cookie(
            &node,
            &mut response,
            "forge-theme",
            Some(theme.as_str()).filter(is_word).unwrap_or(""),
            Some(YEAR_S),
        );
    }
    if let Some((_, project)) = form.iter().find(|(name, _)| name == "project") {
        let name = Cookies::of(&session.version).project;
        set_cookie(&node, &mut response, &name, Some(project.as_str()).filter(is_word).unwrap_or(""), Some(YEAR_S));
    }
    Ok(response)
}

/// Sets a cookie that no script and no other site can use. Without `seconds`, it ends with the browser.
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

/// The login page that leads back to `path`.
pub fn path_to(path: &str) -> String {
    with_query("/login", [("next", path.trim_matches('/'))])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_logs_in_once() {
        let links = LoginLinks::default();
        let path = links.add([7; 16], "fk_…");
        let secret = path.strip_prefix("/login?once=").expect("a path");
        assert_eq!(links.take(secret).as_deref(), Some("fk_…"));
        assert_eq!(links.take(secret), None);
    }

    #[test]
    fn a_login_leads_to_a_page_of_this_site() {
        assert_eq!(own_path("jobs/j1?a=b"), "/jobs/j1?a=b");
        for text in ["//evil.example", "/\\evil.example", "\\\\evil.example"] {
            assert_eq!(own_path(text), "/evil.example");
        }
        assert_eq!(own_path("/\t/evil.example"), "/");
    }
}
