//! Relays a browser's requests to the hub's pages. It checks the hub's certificate and adds the API key, so the browser
//! needs neither.

use crate::local::private_host::{self, DOMAIN};
use anyhow::Context;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use forge_api::key::{DASHBOARD_HEADER, digests_equal};
use forge_client::Client;
use forge_event::Digest;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The path prefix of the link with which a browser gains access to the local dashboard. The secret follows it.
const ENTRY: &str = "/open/";
/// The name of the cookie that a browser must present to the gateway, with its `=`. The cookie's value is the secret.
const COOKIE: &str = "forge-gateway=";
/// How long a request waits for another node to respond. The browser then gets a page that reloads by itself.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);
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
    /// The only host name for which the cookie is set.
    host: String,
    first_page: String,
}

impl Gateway {
    pub fn new(client: Client, key: &str, address: SocketAddr, page: Option<String>) -> anyhow::Result<Gateway> {
        let mut key = HeaderValue::from_str(key).context("the API key is malformed")?;
        key.set_sensitive(true);
        let secret = format!("{:032x}", rand::random::<u128>());
        let host = private_host::random();
        let first_page = format!("/{}", page.unwrap_or_default());
        Ok(Gateway { http: client.relay()?, client, key, address, secret, host, first_page })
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

    /// Responds to the secret link: sends the browser on to the gateway's own host name, and there sets the cookie.
    fn enter(&self, headers: &HeaderMap) -> Response {
        let authority = headers.get(header::HOST).and_then(|value| value.to_str().ok()).unwrap_or_default();
        // Behind an SSH tunnel, the browser's port may differ from the listener's.
        let (host, port) = authority.rsplit_once(':').unwrap_or((authority, "80"));
        if host != self.host {
            return refresh_to(&format!("http://{}:{port}{ENTRY}{}", self.host, self.secret));
        }
        let cookie = format!("{COOKIE}{}; Path=/; HttpOnly; SameSite=Lax", self.secret);
        ([(header::SET_COOKIE, cookie)], refresh_to(&self.first_page)).into_response()
    }

    /// Switches to any node that is running, even one without a leader. Returns whether there is one.
    async fn fail_over(&self) -> bool {
        let probe = forge_client::Request { retry_for: FAILOVER_TIMEOUT, ..forge_client::Request::get("/livez") };
        self.client.send(probe).await.is_ok()
    }

    /// Forwards a browser's request to the current node with the API key, and streams the response back.
    async fn relay(&self, parts: Parts, body: Body) -> reqwest::Result<Response> {
        // The hub gets only the dashboard's own cookies, and not the gateway's secret.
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
            if let Ok(local) = HeaderValue::try_from(local_cookie(cookie.to_str().unwrap_or_default())) {
                *cookie = local;
            }
        }
        Ok((response.status(), headers, Body::from_stream(response.bytes_stream())).into_response())
    }
}

/// Exchanges the secret link for a cookie, and relays the requests that carry that cookie.
async fn handle(State(gateway): State<Arc<Gateway>>, request: Request) -> Response {
    if request.uri().path().strip_prefix(ENTRY).is_some_and(|secret| gateway.is_secret(secret)) {
        return gateway.enter(request.headers());
    }
    if !cookies(request.headers()).filter_map(|cookie| cookie.strip_prefix(COOKIE)).any(|text| gateway.is_secret(text))
    {
        return (StatusCode::FORBIDDEN, "Open the link that `forge dashboard` has printed.\n").into_response();
    }
    let (parts, body) = request.into_parts();
    let is_read = parts.method.is_safe();
    let mut relayed = gateway.relay(parts.clone(), body).await;
    // Only a read can be repeated. After a write has failed, the next request goes to the node that has responded.
    if relayed.is_err() && gateway.fail_over().await && is_read {
        relayed = gateway.relay(parts, Body::empty()).await;
    }
    let error = match relayed {
        Ok(response) => return response,
        Err(error) => forge_client::cause_of(&error),
    };
    let refresh = is_read.then_some([(header::REFRESH, "1")]);
    let advice =
        if is_read { "This page reloads by itself." } else { "Go back, and check whether the action took effect." };
    (StatusCode::SERVICE_UNAVAILABLE, refresh, format!("The hub did not respond: {error}. {advice}\n")).into_response()
}

/// Returns a page that goes on to `url`. After an HTTP redirect from another site, the browser would omit the
/// dashboard's `SameSite=Strict` cookies.
fn refresh_to(url: &str) -> Response {
    let headers = [(header::REFRESH, format!("0; url={url}")), (header::REFERRER_POLICY, "no-referrer".to_string())];
    (headers, "Opening the dashboard. This needs a browser that resolves *.localhost.\n").into_response()
}

/// Adapts a `Set-Cookie` header of the hub to the gateway's origin.
fn local_cookie(cookie: &str) -> String {
    // Drop the `Secure` attribute, because not every browser counts loopback as secure.
    let plain = cookie.trim_end_matches("; Secure");
    // Only cookies for settings, such as the theme, have a `Max-Age`. They are set for the whole domain, so that they
    // outlast this gateway's random host name. A session's cookie must stay with that host name, because anyone can
    // serve a page under the domain.
    if plain.contains("; Max-Age=") { format!("{plain}; Domain={DOMAIN}") } else { plain.into() }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_reach_other_host_names() {
        assert_eq!(local_cookie("session=1; HttpOnly; Secure"), "session=1; HttpOnly");
        assert_eq!(local_cookie("theme=dark; Max-Age=9; Secure"), "theme=dark; Max-Age=9; Domain=forge.localhost");
    }
}
