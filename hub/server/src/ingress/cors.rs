//! Lets web pages from the origins that an operator has listed call the API (cross-origin resource sharing).
//!
//! Such a page authenticates with an API key, like any other client. It can never use the dashboard's cookie: no
//! response allows credentials, no page of the dashboard is shared, and the API accepts no cookies.

use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Uri};
use serde::{Deserialize, Serialize};
use std::str::FromStr;
use std::time::Duration;
use tower_http::cors::{AllowHeaders, AllowOrigin, Any, CorsLayer};

/// How long a browser may remember that a request is allowed.
const PREFLIGHT_AGE_MAX: Duration = Duration::from_secs(600);
/// The paths outside `/v1/` that web pages from the allowed origins may read.
const OTHER_SHARED_PATHS: [&str; 4] = ["/livez", "/readyz", "/version", "/openapi.json"];

/// A scheme, a host and an optional port, written as a browser sends them in the `Origin` header.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct CorsOrigin(String);

impl FromStr for CorsOrigin {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<CorsOrigin, &'static str> {
        let expected = "expected an origin without a path or a wildcard, such as https://app.example.org";
        let uri: Uri = text.to_ascii_lowercase().parse().map_err(|_| expected)?;
        let (Some(scheme), Some(authority)) = (uri.scheme_str(), uri.authority()) else { return Err(expected) };
        let default_port = match scheme {
            "http" => ":80",
            "https" => ":443",
            _ => return Err(expected),
        };
        if uri.path() != "/" || uri.query().is_some() || text.contains(['*', '@', '#']) {
            return Err(expected);
        }
        let host_and_port = authority.as_str().strip_suffix(default_port).unwrap_or(authority.as_str());
        Ok(CorsOrigin(format!("{scheme}://{host_and_port}")))
    }
}

impl TryFrom<String> for CorsOrigin {
    type Error = &'static str;

    fn try_from(text: String) -> Result<CorsOrigin, &'static str> {
        text.parse()
    }
}

/// Returns the layer that answers preflight requests, and lets the listed origins read the API's responses.
pub fn layer(origins: Vec<CorsOrigin>) -> CorsLayer {
    let is_allowed = move |origin: &HeaderValue, request: &Parts| {
        let path = request.uri.path();
        let is_shared = path.starts_with("/v1/") || OTHER_SHARED_PATHS.contains(&path);
        is_shared && origins.iter().any(|CorsOrigin(listed)| origin == listed)
    };
    CorsLayer::new()
        .allow_origin(AllowOrigin::predicate(is_allowed))
        .allow_methods([Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::PATCH, Method::DELETE])
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(Any)
        .max_age(PREFLIGHT_AGE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_is_written_as_a_browser_would() {
        let parsed = |text: &str| text.parse().map(|CorsOrigin(origin)| origin).ok();
        assert_eq!(parsed("https://App.Example.org:443/").as_deref(), Some("https://app.example.org"));
        assert_eq!(parsed("http://localhost:5173").as_deref(), Some("http://localhost:5173"));
        for text in ["*", "null", "example.org", "https://*.example.org", "https://a.org/app", "ftp://a.org", ""] {
            assert_eq!(parsed(text), None, "{text}");
        }
    }
}
