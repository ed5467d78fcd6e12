//! Random host names for local dashboards.
//!
//! A browser sends a host's cookies to every port of that host. If the dashboard had a known name such as `localhost`,
//! another user of the machine could steal the login cookie with a link to a port of their own.

/// The parent domain of the names. Browsers resolve them to loopback; see RFC 6761, section 6.3.
pub const DOMAIN: &str = "forge.localhost";

/// Returns a name for loopback that nobody can guess.
pub fn random() -> String {
    format!("{:016x}.{DOMAIN}", rand::random::<u64>())
}

/// Returns the URL of `path` on the server at `origin`, under a random name if that server is on loopback.
pub fn link(origin: &str, path: &str) -> String {
    match origin.rsplit_once(':') {
        Some(("http://127.0.0.1" | "http://[::1]", port)) => format!("http://{}:{port}{path}", random()),
        _ => format!("{origin}{path}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_link_to_loopback_has_its_own_host() {
        let first = link("http://127.0.0.1:7400", "/login");
        assert!(first.ends_with(".forge.localhost:7400/login"), "{first}");
        assert_ne!(first, link("http://127.0.0.1:7400", "/login"));
        assert_eq!(link("http://10.0.0.5:7400", "/login"), "http://10.0.0.5:7400/login");
    }
}
