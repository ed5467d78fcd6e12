//! The top of the overview: what has gone wrong, and what is waiting for the viewer to act.

use crate::components::{link, sentence};
use crate::links::may_open;
use crate::session::Session;
use forge_api::agent::Agent;
use forge_api::cluster::{Cluster, MemberState};
use forge_api::cluster_summary::{ClusterSummary, Incident, IncidentKind};
use forge_api::ledger::Payout;
use forge_api::project::Project;
use forge_api::readable::counted;
use forge_api::{Problem, page};
use forge_event::Permission;
use maud::{Html, html};

/// The overview shows a "Low balance" alert if the project has fewer available credits than this.
const CREDITS_MIN: f64 = 1.0;

/// One row in a list of alerts.
struct Alert {
    /// The CSS class of its status icon.
    severity: &'static str,
    title: &'static str,
    detail: String,
    /// The page with the details, unless the viewer may not open it.
    url: Option<String>,
    /// When it happened. A condition that still holds, such as a lost node, has no time.
    at: Option<String>,
}

fn alert(severity: &'static str, title: &'static str, detail: impl Into<String>, url: impl Into<String>) -> Alert {
    Alert { severity, title, detail: detail.into(), url: Some(url.into()), at: None }
}

/// Current and recent problems with the cluster's nodes and agents, for the top of an operator's overview page.
pub struct Incidents {
    listed: Vec<Alert>,
    /// The number of incidents with agents that the API has left out.
    unlisted_count: u64,
}

impl Incidents {
    /// Collects the incidents. `cluster` is `None` in a historical view, because the log does not record node health.
    pub fn of(session: &Session, cluster: Option<&Cluster>, summary: &ClusterSummary) -> Incidents {
        let mut listed = cluster.map(cluster_alerts).unwrap_or_default();
        listed.extend(summary.incidents.iter().map(|incident| agent_alert(session, incident)));
        if summary.fleet.agents == 0 {
            listed.push(alert("error", "No connected agents", "Jobs cannot run until an agent connects.", "/agents"));
        }
        Incidents { listed, unlisted_count: summary.incident_count - summary.incidents.len() as u64 }
    }

    pub fn count(&self) -> u64 {
        self.listed.len() as u64 + self.unlisted_count
    }

    pub fn section(&self, session: &Session) -> Html {
        html! {
            @if !self.listed.is_empty() {
                section #incidents {
                    h2 { "Incidents" }
                    (list(session, &self.listed))
                    @if self.unlisted_count > 0 {
                        p class="intro" { (link("/agents", counted(self.unlisted_count, "more incident"))) }
                    }
                }
            }
        }
    }
}

/// Renders what the viewer has to do: pay providers, review earnings, or obtain credits. Usually there is nothing.
pub async fn actions_needed(session: &Session, project: &Project) -> Result<Html, Problem> {
    let mut alerts = Vec::new();
    if session.may_change(Permission::OperateCluster) {
        let payouts: Vec<Payout> = session.api.all("/v1/payouts?state=pending").await?;
        if !payouts.is_empty() {
            let detail = format!("{} to pay and confirm.", counted(payouts.len() as u64, "payout request"));
            alerts.push(alert("pending", "Pending payouts", detail, "/providers"));
        }
        let under_review: page::Page<Agent> = session.api.get("/v1/agents?under_review=true&limit=5").await?;
        for agent in under_review.data {
            let detail =
                format!("Agent {} took far longer for a task than another agent that ran the same task.", agent.id);
            alerts.push(alert("pending", "Earnings under review", detail, format!("/agents/{}", agent.id)));
        }
    }
    if session.may(Permission::SubmitJobs)
        && !project.unlimited
        && project.available.parse().is_ok_and(|available: f64| available < CREDITS_MIN)
    {
        let detail = format!("New jobs may wait or fail. Ask an operator to add credits to {}.", project.id);
        alerts.push(alert("warn", "Low balance", detail, "/ledger"));
    }
    Ok(html! { @if !alerts.is_empty() { section #actions { h2 { "Action needed" } (list(session, &alerts)) } } })
}

fn list(session: &Session, alerts: &[Alert]) -> Html {
    html! {
        ul class="alerts summary" {
            @for alert in alerts {
                li {
                    strong class={ "status " (alert.severity) } { (alert.title) }
                    p {
                        @if let Some(at) = &alert.at { (session.clock.minutes(at)) " · " }
                        (sentence(&alert.detail))
                    }
                    @if let Some(url) = alert.url.as_ref().filter(|url| may_open(session, url)) { (link(url, "Details")) }
                }
            }
        }
    }
}

fn agent_alert(session: &Session, incident: &Incident) -> Alert {
    let Incident { kind, machine, provider_name, at, detail } = incident;
    let (severity, title) = match kind {
        IncidentKind::Removed => ("error", "Dishonest agent removed"),
        IncidentKind::Quarantined => ("warn", "Agent quarantined"),
        IncidentKind::Outvoted => ("warn", "Agent outvoted"),
        IncidentKind::Unknown => ("warn", "Agent incident"),
    };
    Alert {
        severity,
        title,
        detail: format!("{machine} of {provider_name}: {detail}."),
        url: session.may(Permission::InspectAgents).then(|| format!("/agents/{}", machine.agent)),
        at: at.clone(),
    }
}

/// Returns an alert for each problem with the cluster: an internal error, a missing leader, an unhealthy node, a
/// warning, or damaged data.
fn cluster_alerts(cluster: &Cluster) -> Vec<Alert> {
    let mut alerts = Vec::new();
    if let Some(detail) = cluster.rules.problem() {
        alerts.push(alert("error", "Internal error", detail, "/cluster#rules"));
    }
    if cluster.leader.is_none() {
        let detail = "Running shards continue, but new jobs are rejected until a majority of the nodes is reachable.";
        alerts.push(alert("error", "No cluster leader", detail, "/cluster"));
    }
    for member in &cluster.members {
        let (severity, title, what) = match member.state {
            MemberState::Lost => ("error", "Node lost", "is not responding"),
            MemberState::Incompatible => ("error", "Node incompatible", "runs a release with another cluster format"),
            MemberState::Stalled => ("error", "Node stalled", "is not storing log entries"),
            MemberState::Degraded => ("error", "Node degraded", "cannot store or read files"),
            MemberState::Repairing => ("error", "Node rolled back", "does not vote until it has caught up"),
            MemberState::Lagging => ("warn", "Node lagging", "is catching up with the log"),
            MemberState::Syncing => ("warn", "Node syncing", "is still checking or copying files"),
            MemberState::Disconnected => ("warn", "Node disconnected", "cannot reach the leader"),
            MemberState::Leaderless => ("warn", "Node without a leader", "has no leader to replicate from"),
            MemberState::Unknown => ("warn", "Node state unknown", "has not reported its state"),
            MemberState::Healthy => continue,
        };
        let tolerated = counted(cluster.quorum.failure_tolerance, "more failure");
        let detail = format!("Node {} {what}. The cluster can tolerate {tolerated}.", member.id);
        alerts.push(alert(severity, title, detail, "/cluster"));
    }
    for warning in &cluster.warnings {
        alerts.push(alert("warn", "Hub warning", format!("{warning}."), "/cluster#warnings"));
    }
    if let Some(damage) = &cluster.damage {
        if !damage.events.is_empty() {
            let ranges = counted(damage.events.len() as u64, "log range");
            let detail =
                format!("Node {} cannot read {ranges}, and is looking for intact copies on other nodes.", cluster.node);
            alerts.push(alert("error", "Damaged log", detail, "/cluster"));
        }
        if damage.blobs > 0 {
            let detail = format!("No node has an intact copy of {}.", counted(damage.blobs, "file"));
            alerts.push(alert("error", "Lost files", detail, "/cluster#lost"));
        }
    }
    alerts
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_node_that_is_not_healthy_is_an_incident() {
        for state in MemberState::ALL {
            let member = json!({"id": "n2", "addr": "", "agents": "", "peers": "", "role": "follower", "voter": true,
                "state": state, "peer_rtt_ms": {}, "archived_index": 0});
            let cluster = json!({"id": "", "node": "n1", "leader": "n1", "term": 1, "committed": 1, "applied": 1,
                "members": [member], "quorum": {"size": 2, "healthy": 2, "failure_tolerance": 0}, "changing": false,
                "incomplete": false, "storage_degraded": false, "warnings": [],
                "rules": {"state": "healthy", "suspended_steps": []}});
            let alerts = cluster_alerts(&serde_json::from_value(cluster).expect("a cluster"));
            assert_eq!(alerts.is_empty(), state.name() == "healthy", "{state:?}");
        }
    }
}
