//! The URL at which a caller has reached this node, which may be that of a reverse proxy.

use axum::http::uri::Authority;
use axum::http::{HeaderMap, Uri};
use forge_event::limits::NAME_BYTES_MAX;
use std::fmt;
use std::net::IpAddr;

/// The scheme, host and port of a request. Callers can forge it, so it may only affect their own response.
#[derive(Clone)]
pub struct Origin {
    is_tls: bool,
    authority: Authority,
}

impl Origin {
    /// Derives a request's origin from its `X-Forwarded-*` and `Host` headers. Returns `None` if it has no valid host.
    pub fn of(uri: &Uri, headers: &HeaderMap, serves_tls: bool) -> Option<Origin> {
        // In a chain of proxies, the first value is the client's.
        let header = |name: &str| Some(headers.get(name)?.to_str().ok()?.split(',').next()?.trim());
        // HTTP/2 has no `Host` header.
        let host = header("x-forwarded-host").or(header("host")).or(uri.authority().map(Authority::as_str))?;
        if host.len() > NAME_BYTES_MAX {
            return None;
        }
        let authority = host.parse().ok()?;
        let is_tls = header("x-forwarded-proto").map_or(serves_tls, |scheme| scheme == "https");
        Some(Origin { is_tls, authority })
    }

    /// Returns whether the caller connected directly to the node that advertises `url`, rather than through a proxy.
    /// That is so if the caller used the node's port, and either its host or a loopback address.
    pub fn is_node(&self, url: &str) -> bool {
        let Ok(node) = url.parse::<Uri>() else { return false };
        let host = self.authority.host();
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let is_loopback = host == "localhost" || host.ends_with(".localhost") || ip.is_ok_and(|ip| ip.is_loopback());
        let port = self.authority.port_u16().unwrap_or(if self.is_tls { 443 } else { 80 });
        node.port_u16() == Some(port) && (is_loopback || node.host() == Some(host))
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_tls { "https" } else { "http" }, self.authority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    /// Returns the origin of a request, unless that is the node itself.
    fn proxy(uri: &'static str, given: &[(&'static str, &'static str)]) -> Option<String> {
        let mut headers = HeaderMap::new();
        for (name, value) in given {
            headers.insert(*name, HeaderValue::from_static(value));
        }
        let origin = Origin::of(&Uri::from_static(uri), &headers, true)?;
        if origin.is_node("https://10.0.0.5:7400") { None } else { Some(origin.to_string()) }
    }

    #[test]
    fn proxy_is_told_from_the_node() {
        for host in ["10.0.0.5:7400", "localhost:7400", "a.forge.localhost:7400", "[::1]:7400", "not a host"] {
            assert_eq!(proxy("/", &[("host", host)]), None, "{host}");
        }
        assert_eq!(proxy("/", &[("host", "10.0.0.5")]).as_deref(), Some("https://10.0.0.5"));
        assert_eq!(proxy("https://proxy:8443/", &[]).as_deref(), Some("https://proxy:8443"));
        let chain = [("host", "10.0.0.5:7400"), ("x-forwarded-host", "outer, inner"), ("x-forwarded-proto", "http")];
        assert_eq!(proxy("/", &chain).as_deref(), Some("http://outer"));
    }
}
