//! What all pages have in common: who may send a form, what a browser may load, and how errors look.

use crate::session::theme;
use crate::{Site, layout, login, time_travel};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use forge_api::{Code, Problem};
use std::sync::Arc;
use tokio::time::Instant;

/// Scripts, styles and pictures come from this node only. Nothing is written into the pages themselves.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; media-src 'self'; \
    connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Where the link or form that led to a request is. Written by the browser.
const SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Why a page cannot be shown. [`protect`] makes a page of it.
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

/// The middleware of all pages.
pub async fn protect(State(site): State<Arc<Site>>, request: Request, next: Next) -> Response {
    let started = Instant::now();
    let (theme, link_from) = (theme(request.headers()), request.headers().get(SITE).cloned());
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let path = request.uri().path_and_query().filter(|_| is_read).map_or("/", |path| path.as_str()).to_string();
    let refused = if !is_read && !is_same_origin(&request) {
        Some(Problem::new(Code::Forbidden, "this form was sent by another site"))
    } else if request.uri().path().contains('%') {
        // No address of ours has one. A part such as `..%2Fkeys` would lead to another path of the API.
        Some(Problem::not_found("page"))
    } else {
        None
    };
    let mut response = match refused {
        Some(problem) => PageError::from(problem).into_response(),
        None => next.run(request).await,
    };
    // The node would write it as JSON.
    if let Some(problem) = response.extensions_mut().remove::<Problem>() {
        response = match problem.code {
            // Browsers leave our cookie out when a link on another site leads here. They send it when our own page leads on.
            Code::Unauthenticated if is_read && link_from.is_some_and(|from| from == "cross-site") => {
                layout::reload(&path)
            }
            // Such as the link to an hour earlier on the page of a new job.
            Code::NotYetCreated if let Some(first) = time_travel::first(&path) => Redirect::to(&first).into_response(),
            Code::Unauthenticated => Redirect::to(&login::path_to(&path)).into_response(),
            _ => layout::problem(&problem, theme),
        };
    }
    // Others can be slow on purpose.
    if is_read && response.status().is_success() {
        site.throttle.record(started.elapsed());
    }
    restrict(response.headers_mut());
    response
}

/// A page for a problem that none of the pages could answer, such as an unknown address or an overloaded node.
pub fn problem_page(request: &HeaderMap, problem: &Problem) -> Response {
    let mut response = layout::problem(problem, theme(request));
    restrict(response.headers_mut());
    response
}

fn restrict(headers: &mut HeaderMap) {
    headers.entry(header::CONTENT_SECURITY_POLICY).or_insert(HeaderValue::from_static(CONTENT_POLICY));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    headers.insert("cross-origin-opener-policy", HeaderValue::from_static("same-origin"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
}

/// Whether a form was sent by one of our own pages. Browsers write these headers, and no script can change them.
fn is_same_origin(request: &Request) -> bool {
    let headers: &HeaderMap = request.headers();
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    // Browsers send it over TLS and on the own machine only.
    if let Some(site) = text(SITE) {
        return site == "same-origin";
    }
    // HTTP/2 has no `Host`.
    let host = request.uri().authority().map(|authority| authority.as_str()).or(text(header::HOST));
    let origin = text(header::ORIGIN).and_then(|origin| origin.split_once("://")).map(|(_, host)| host);
    host.is_some() && origin == host
}
