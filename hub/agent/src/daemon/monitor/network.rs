//! Probes of the network path to the hub, and of this machine's clock.

use super::logged::Logged;
use super::{Check, Subject};
use crate::daemon::dial::unverified_client;
use crate::daemon::fleet::Fleet;
use crate::daemon::preferred_hub::PreferredHub;
use crate::machine::{Finding, Level};
use crate::work::activity::with_causes;
use forge_api::readable::span;
use forge_client::cause_of;
use forge_network::{Connection, Identity};
use forge_protocol::{ALPN_ENROL, CloseCode, HubAddress};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

const RESPONSE_DEADLINE: Duration = Duration::from_secs(10);
/// The largest difference between this machine's clock and the hub's that is not reported. It is longer than the hub's
/// response can take, so network delay cannot cause a warning.
const SKEW_MAX: Duration = Duration::from_secs(60);
/// How often a running agent checks the nodes' REST ports and its clock with [`over_http`]. While that finds a problem,
/// it uses the shorter `RETRY_INTERVAL`.
const INTERVAL: Duration = Duration::from_secs(3600);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Checks whether an agent on this machine can reach each node, both to open a session and to transfer files. The check
/// does not enrol an agent, and does not disturb one that is running.
pub async fn as_agent(mut hubs: Vec<HubAddress>, preferred: Option<&PreferredHub>) -> Vec<Check> {
    if let Some(preferred) = preferred
        && !hubs.is_empty()
    {
        preferred.add_to(&mut hubs);
    }
    // The entry for a fallback URL repeats its node's UDP address, which would be tested twice. Clear the repeat: an
    // entry with an empty address skips UDP, and is dialled through its URL's tunnel.
    let mut seen_addresses = BTreeSet::new();
    for hub in &mut hubs {
        let is_repeat = !seen_addresses.insert(hub.address.clone());
        if is_repeat && !hub.url.is_empty() {
            hub.address.clear();
        }
    }
    let fleet = Fleet::default();
    let urls = urls_of(&hubs);
    let sessions = join_all(hubs.iter().map(|hub| dial(&fleet, &hubs, hub)));
    let (sessions, files) = futures::future::join(sessions, over_http(&urls)).await;
    let mut checks = [any_suffices(sessions), files].concat();
    // If all addresses lead to the same node, one that works is enough. The others, such as its host name, are only
    // fallbacks, so their warnings become notes.
    if hubs.iter().all(|hub| hub.public_key == hubs[0].public_key) {
        for check in &mut checks {
            if check.subject == Subject::Network && check.finding.level == Level::Warning {
                check.finding.level = Level::Note;
            }
        }
    }
    checks
}

/// Returns the nodes' distinct URLs, sorted.
fn urls_of(hubs: &[HubAddress]) -> Vec<String> {
    BTreeSet::from_iter(hubs.iter().map(|hub| hub.url.clone()).filter(|url| !url.is_empty())).into_iter().collect()
}

/// Connects to `hub` with a throwaway key, and reports whether that works over UDP, through a tunnel or not at all.
async fn dial(fleet: &Fleet, hubs: &[HubAddress], hub: &HubAddress) -> Finding {
    match fleet.dialer().connect_to(&Identity::generate(), ALPN_ENROL, hubs, hub).await {
        Ok(connection) => {
            let tunnelled = format!("the agent can connect to {} through a WebSocket tunnel", hub.url);
            let finding = if !connection.is_tunnelled() {
                Finding::ok(format!("the agent can connect to {} over UDP", hub.address))
            } else if hub.address.is_empty() {
                Finding::ok(tunnelled)
            } else {
                Finding::note(tunnelled, format!("for less overhead, allow outbound UDP to {}", hub.address))
            };
            connection.close(CloseCode::Done.number().into(), b"done");
            finding
        }
        Err(error) => {
            Finding::error(with_causes(&error), "if the hub has moved or is behind a proxy, pass --hub with its URL")
        }
    }
}

/// Converts the findings about individual nodes to network checks. If at least one node is reachable, errors about the
/// others are downgraded to warnings.
fn any_suffices(mut findings: Vec<Finding>) -> Vec<Check> {
    if findings.iter().any(|finding| finding.level < Level::Error) {
        for finding in &mut findings {
            finding.level = finding.level.min(Level::Warning);
        }
    }
    findings.into_iter().map(|finding| Check { subject: Subject::Network, finding }).collect()
}

/// Checks that each node's REST port, which is used for file transfers, is reachable. Also compares this machine's
/// clock with the hub's.
async fn over_http(urls: &[String]) -> Vec<Check> {
    let answers = join_all(urls.iter().map(|url| ask(url))).await;
    let findings = urls.iter().zip(&answers).map(|(url, answer)| match answer {
        Ok(_) => Finding::ok(format!("file transfers reach {url}")),
        Err(cause) => Finding::error(
            format!("file transfers cannot reach {url}: {cause}"),
            "check that the node is running, and allow outbound TCP to it or set HTTPS_PROXY",
        ),
    });
    let mut checks = any_suffices(findings.collect());

    // The first response that has a date is enough to check the clock.
    if let Some(clock) = answers.into_iter().find_map(|answer| answer.ok()?) {
        checks.push(clock);
    }
    checks
}

/// Compares this machine's clock with that of the node at `url`. Returns `None` if the node does not tell its time.
pub async fn clock(url: &str) -> Option<Check> {
    ask(url).await.ok()?
}

/// Requests `/livez` from the node at `url`, without credentials, and compares the response's date with this machine's
/// clock. Returns `Ok(None)` if the response has no date. The certificate is not verified, because a wrong clock would
/// make that fail.
async fn ask(url: &str) -> Result<Option<Check>, String> {
    let cause = |error| cause_of(&error);
    let request = unverified_client().map_err(cause)?.get(format!("{url}/livez")).timeout(RESPONSE_DEADLINE);
    let response = request.send().await.map_err(cause)?;
    if !response.status().is_success() {
        return Err(format!("HTTP {}", response.status()));
    }
    let date = response
        .headers()
        .get(reqwest::header::DATE)
        .and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
    Ok(date.map(|date| Check { subject: Subject::Clock, finding: compare(SystemTime::now(), date) }))
}

/// Reports how far this machine's clock is from the hub's, to the nearest minute.
fn compare(own: SystemTime, hub: SystemTime) -> Finding {
    let (skew, direction) = match own.duration_since(hub) {
        Ok(ahead) => (ahead, "ahead of"),
        Err(behind) => (behind.duration(), "behind"),
    };
    if skew <= SKEW_MAX {
        return Finding::ok("this machine's clock is within a minute of the hub's");
    }
    let minutes = (skew.as_secs() + 30) / 60;
    Finding::warning(
        format!(
            "this machine's clock is {} {direction} the hub's, so certificates may be rejected",
            span(minutes * 60_000)
        ),
        "run `sudo timedatectl set-ntp true` on the machine whose clock is wrong",
    )
}

/// Periodically checks the nodes' REST ports and the clock, and logs what it finds. Never returns. `connected` waits
/// until the agent has a session, and returns the known nodes. Nothing is checked without a session, because the
/// reconnect loop then already logs the problem.
pub(in crate::daemon) async fn watch<F: Future<Output = Vec<HubAddress>>>(connected: impl Fn() -> F) {
    let mut logged = Logged::default();
    loop {
        let mut checks = over_http(&urls_of(&connected().await)).await;
        // Drop the network warnings, which mean that one address fails while another works. That is normal behind a
        // proxy, where the nodes' own addresses are unreachable.
        checks.retain(|check| check.subject != Subject::Network || check.finding.level != Level::Warning);
        let is_fine = checks.iter().all(|check| check.finding.level == Level::Ok);
        logged.replace(checks);
        tokio::time::sleep(if is_fine { INTERVAL } else { RETRY_INTERVAL }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_is_reported_with_its_direction() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for (own, expected) in [(1030, "within a minute"), (400, "behind"), (1600, "ahead of")] {
            let finding = compare(at(own), at(1000));
            assert!(finding.summary.contains(expected), "{finding:?}");
        }
    }
}
