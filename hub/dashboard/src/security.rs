//! Middleware for all pages: CSRF protection, security headers and error pages.

use crate::forms::action::Origin;
use crate::session::theme;
use crate::{Site, layout, login, time_travel};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use forge_api::{Code, Problem};
use std::sync::Arc;
use tokio::time::Instant;

/// The dashboard's Content Security Policy. It allows resources from this node only, and no inline scripts or styles.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; media-src 'self'; \
    connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Set by the browser: how the page that initiated a request relates to this site.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// An error from a page handler. [`protect`] renders it as an error page.
pub struct PageError(Box<Problem>);

impl From<Problem> for PageError {
    fn from(problem: Problem) -> PageError {
        PageError(Box::new(problem))
    }
}

impl IntoResponse for PageError {
    fn into_response(self) -> Response {
        let mut response =
            StatusCode::from_u16(self.0.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR).into_response();
        response.extensions_mut().insert(*self.0);
        response
    }
}

pub type PageResult = Result<Response, PageError>;

/// Rejects cross-site forms, renders errors as pages and adds the security headers.
pub async fn protect(State(site): State<Arc<Site>>, request: Request, next: Next) -> Response {
    let started = Instant::now();
    let theme = theme(request.headers());
    let fetch_site = request.headers().get(SEC_FETCH_SITE).cloned();
    let is_relayed = request.headers().contains_key(forge_api::key::DASHBOARD_HEADER);
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let return_path = match request.uri().path_and_query() {
        Some(path) if is_read => path.as_str().to_string(),
        _ => "/".to_string(),
    };
    let rejection = if !is_read && !is_same_origin(&request) {
        Some(Problem::new(Code::Forbidden, "cross-site form submissions are not allowed"))
    } else if request.uri().path().contains('%') {
        // No dashboard path is percent-encoded, and a segment such as `..%2Fkeys` could reach another API endpoint.
        Some(Problem::not_found("page"))
    } else {
        None
    };
    let mut response = match rejection {
        Some(problem) => PageError::from(problem).into_response(),
        None => next.run(request).await,
    };
    // Take the problem out of the response, or the node would render it as JSON.
    if let Some(problem) = response.extensions_mut().remove::<Problem>() {
        response = match problem.code {
            // A request that `forge dashboard` has relayed carries its API key in a header, so logging in would not
            // help.
            Code::Unauthenticated if is_relayed => layout::problem(&problem, theme),
            // Browsers omit a `SameSite=Strict` cookie on links from other sites, but send it after our own redirect.
            Code::Unauthenticated if is_read && fetch_site.is_some_and(|site| site == "cross-site") => {
                layout::client_redirect(&return_path)
            }
            // The object did not exist at the requested time, so show it at its creation instead.
            Code::NotYetCreated if let Some(url) = time_travel::at_creation(&return_path) => {
                Redirect::to(&url).into_response()
            }
            Code::Unauthenticated => {
                let origin = response.extensions().get::<Origin>().map_or(&return_path, |Origin(page)| page);
                Redirect::to(&login::path_to(origin)).into_response()
            }
            _ => layout::problem(&problem, theme),
        };
    }
    // The throttle counts the time of successful reads only: a client could make other requests slow on purpose.
    if is_read && response.status().is_success() {
        site.throttle.record(started.elapsed());
    }
    add_security_headers(response.headers_mut());
    response
}

/// Renders an error page for a problem that arose outside the dashboard, such as an unknown URL or an overloaded node.
pub fn problem_page(request: &HeaderMap, problem: &Problem) -> Response {
    let mut response = layout::problem(problem, theme(request));
    add_security_headers(response.headers_mut());
    response
}

fn add_security_headers(headers: &mut HeaderMap) {
    headers.entry(header::CONTENT_SECURITY_POLICY).or_insert(HeaderValue::from_static(CSP));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    headers.insert("cross-origin-opener-policy", HeaderValue::from_static("same-origin"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
}

/// Returns whether a request came from one of our own pages. Scripts cannot forge the headers that this checks.
fn is_same_origin(request: &Request) -> bool {
    let headers: &HeaderMap = request.headers();
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    // Browsers send this header only over TLS or to localhost.
    if let Some(site) = text(SEC_FETCH_SITE) {
        return site == "same-origin";
    }
    // HTTP/2 has no `Host` header.
    let host = request.uri().authority().map(|authority| authority.as_str()).or(text(header::HOST));
    let origin = text(header::ORIGIN).and_then(|origin| origin.split_once("://")).map(|(_, host)| host);
    host.is_some() && origin == host
}
