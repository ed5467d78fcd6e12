//! Relays a browser's requests to the hub's pages. It checks the hub's certificate and adds the API key, so the browser
//! needs neither.

use crate::terminal::fail::Failure;
use anyhow::Context;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use forge_api::key::{DASHBOARD_HEADER, digests_equal};
use forge_client::Client;
use forge_event::Digest;
use std::net::SocketAddr;
use std::sync::Arc;

/// The start of the link that lets a browser in. The secret follows.
const ENTRY: &str = "/open/";
/// The start of the name of every gateway's cookie. The port follows.
const COOKIE: &str = "forge-gateway-";
/// Headers that describe one connection or one origin, and are not passed on.
const NOT_RELAYED: [&str; 8] =
    ["connection", "keep-alive", "te", "transfer-encoding", "upgrade", "host", "cookie", "strict-transport-security"];

pub struct Gateway {
    client: Client,
    http: reqwest::Client,
    key: HeaderValue,
    address: SocketAddr,
    /// The secret that a browser must present. It keeps out untrusted code that runs under the user's account: web
    /// pages, and tasks with network access.
    secret: String,
    first_page: String,
}

impl Gateway {
    pub fn new(client: Client, key: &str, address: SocketAddr, page: Option<String>) -> Result<Gateway, Failure> {
        let mut key = HeaderValue::from_str(key).context("the API key is malformed")?;
        key.set_sensitive(true);
        let secret = format!("{:032x}", rand::random::<u128>());
        let first_page = format!("/{}", page.unwrap_or_default());
        Ok(Gateway { http: client.relay()?, client, key, address, secret, first_page })
    }

    pub fn link(&self) -> String {
        format!("http://{}{ENTRY}{}", self.address, self.secret)
    }

    pub fn router(self) -> Router {
        Router::new().fallback(handle).with_state(Arc::new(self))
    }

    fn is_secret(&self, text: &str) -> bool {
        digests_equal(&Digest::of(text.as_bytes()), &Digest::of(self.secret.as_bytes()))
    }

    /// Forwards a browser's request to the current node with the API key, and streams the response back.
    async fn relay(&self, request: Request) -> reqwest::Result<Response> {
        let (parts, body) = request.into_parts();
        // Browsers share cookies across all ports of a host, so the request also has those of other local programs and
        // the gateways' secrets. Only the dashboard's own cookies are passed to the hub.
        let dashboard_cookies =
            cookies(&parts.headers).filter(|pair| pair.starts_with("forge-") && !pair.starts_with(COOKIE));
        let dashboard_cookies = Vec::from_iter(dashboard_cookies).join("; ");
        let mut headers = relayed(parts.headers);
        headers.insert(DASHBOARD_HEADER, self.key.clone());
        let path = parts.uri.path_and_query().map(|path| path.as_str()).filter(|path| path.starts_with('/'));
        let url = self.client.current_url(path.unwrap_or("/"));
        let mut request =
            self.http.request(parts.method.clone(), url).headers(headers).header(header::COOKIE, dashboard_cookies);
        if !parts.method.is_safe() {
            request = request.body(reqwest::Body::wrap_stream(body.into_data_stream()));
        }
        let response = request.send().await?;
        let mut headers = relayed(response.headers().clone());
        for (_, cookie) in headers.iter_mut().filter(|(name, _)| *name == header::SET_COOKIE) {
            // Drop the `Secure` attribute, because not every browser counts loopback as secure.
            if let Some(Ok(plain)) = cookie.as_bytes().strip_suffix(b"; Secure").map(HeaderValue::from_bytes) {
                *cookie = plain;
            }
        }
        Ok((response.status(), headers, Body::from_stream(response.bytes_stream())).into_response())
    }
}

/// Exchanges the secret link for a cookie, and relays the requests that carry that cookie.
async fn handle(State(gateway): State<Arc<Gateway>>, request: Request) -> Response {
    let cookie_prefix = format!("{COOKIE}{}=", gateway.address.port());
    if request.uri().path().strip_prefix(ENTRY).is_some_and(|secret| gateway.is_secret(secret)) {
        // `Lax` lets the link work from a web-based terminal. The hub itself rejects cross-site form posts.
        let cookie = format!("{cookie_prefix}{}; Path=/; HttpOnly; SameSite=Lax", gateway.secret);
        let headers = [(header::SET_COOKIE, cookie), (header::LOCATION, gateway.first_page.clone())];
        return (StatusCode::SEE_OTHER, headers).into_response();
    }
    if !cookies(request.headers())
        .filter_map(|cookie| cookie.strip_prefix(&cookie_prefix))
        .any(|text| gateway.is_secret(text))
    {
        return (StatusCode::FORBIDDEN, "Open the link that `forge dashboard` has printed.\n").into_response();
    }
    let is_read = request.method().is_safe();
    let error = match gateway.relay(request).await {
        Ok(response) => return response,
        Err(error) => forge_client::cause_of(&error),
    };
    // Make the client fail over, so that the next request goes to a node that responds.
    let _ = gateway.client.send(forge_client::Request::get("/version")).await;
    let refresh = is_read.then_some([(header::REFRESH, "1")]);
    let advice =
        if is_read { "This page reloads by itself." } else { "Go back, and check whether the action took effect." };
    (StatusCode::SERVICE_UNAVAILABLE, refresh, format!("The hub did not respond: {error}. {advice}\n")).into_response()
}

/// Returns a request's cookies, each as `NAME=VALUE`.
fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(';')).map(str::trim)
}

fn relayed(mut headers: HeaderMap) -> HeaderMap {
    for name in NOT_RELAYED {
        headers.remove(name);
    }
    headers
}
