//! What happened, as sentences.

use crate::components::table_head;
use crate::layout::sentence;
use crate::session::Session;
use forge_api::event::CloudEvent;
use forge_api::readable::{counted, credits, value};
use forge_api::summary::grouped;
use maud::{Markup, html};
use serde_json::Value;

/// The name of an event, such as `job.submitted`.
pub fn name(event: &CloudEvent) -> &str {
    event.r#type.trim_start_matches("hub.forge.").trim_end_matches(".v1")
}

/// The index of an event, which leads to its job, or else to the overview, as it was right after the event.
pub fn index(event: &CloudEvent) -> Markup {
    let job = event.subject.as_deref().filter(|subject| subject.starts_with('j')).and_then(|id| id.split('.').next());
    let page = job.map_or_else(|| "/".into(), |job| format!("/jobs/{job}"));
    html! {
        a class="muted" href={ (page) "?at=" (event.id) } title="See how it was then" {
            (event.id.parse().map_or_else(|_| event.id.clone(), grouped))
        }
    }
}

/// The API key whose request caused an event, if one did. It leads to the key's own events, which have its label.
pub fn by_key(event: &CloudEvent) -> Markup {
    html! {
        @if let Some(key) = &event.authid {
            small { "by key " a href={ "/log?subject=" (key) } { (key) } }
        }
    }
}

/// A table of events, latest first.
pub fn table(session: &Session, events: &[CloudEvent]) -> Markup {
    html! {
        div class="scroll" {
            table {
                (table_head(&[("Index", "hide-sm"), ("Time", ""), ("Event", "hide-sm"), ("What happened", "")]))
                tbody {
                    @for event in events.iter().filter(|event| is_something(event)) {
                        tr id={ "e" (event.id) } {
                            td class="id hide-sm" { (index(event)) }
                            td class="nowrap" { (session.clock.exactly_at(&event.time)) }
                            td class="id muted hide-sm" { (name(event)) }
                            td { (what(event)) (by_key(event)) }
                        }
                    }
                }
            }
        }
    }
}

/// False if nothing changed: jobs that used all their credits return none.
fn is_something(event: &CloudEvent) -> bool {
    name(event) != "credit.released" || event.data["amount"] != "0.000000"
}

/// An event as a sentence.
pub fn what(event: &CloudEvent) -> String {
    let text = words(event);
    match text.char_indices().nth(1) {
        // Ids of agents, such as `a12`, stay as they are.
        Some((at, second)) if !second.is_ascii_digit() => text[..at].to_uppercase() + &text[at..],
        _ => text,
    }
}

/// Events without their own words are shown with the fields that are short.
fn words(event: &CloudEvent) -> String {
    let data = &event.data;
    let text = |field: &str| value(&data[field]);
    let shards = || shards_of(&data["shards"]);
    let amount = |field: &str| credits(data[field].as_str().unwrap_or_default());
    match name(event) {
        "job.submitted" => format!("Submitted: {}", text("kind")),
        "job.admitted" => format!("Admitted for at most {} credits", amount("max_cost")),
        "job.succeeded" => "Done: the result is ready".into(),
        "job.failed" => sentence(&text("detail")),
        "job.cancelled" if data["reason"].is_string() => format!("Cancelled: “{}”", text("reason")),
        "job.cancelled" => "Cancelled".into(),
        "job.cancel_requested" => "Asked to cancel it".into(),
        "job.changed" => changed(data),
        "job.reduced" => "All results added up, in order".into(),
        "stage.planned" => format!("Cut into {}", shards()),
        "stages.compared" if data["changed"].is_null() => "Earlier stages computed again, with equal results".into(),
        "stages.compared" => "An earlier stage had wrong results, so the later ones run again".into(),
        "job.recalled" => format!("Recalled: {} computed a part, and gave a wrong result elsewhere", text("agent")),
        "shard.assigned" => {
            let purpose = if text("role") == "work" { "" } else { " to check a result" };
            format!("{} given to {}{purpose}", shards(), text("agent"))
        }
        "shard.requeued" => format!("{} must run again: {}", shards(), text("reason")),
        "shard.skipped" => format!("{} skipped: the stage will be planned again", shards()),
        "shard.reported_failed" => format!("{} could not compute {}: {}", text("agent"), shards(), text("code")),
        "shard.verified" => format!("{} computed again, with equal results", shards()),
        "result.received" => format!("{} sent {}", text("agent"), results_of(&data["shards"])),
        "result.accepted" => format!("{} of {} accepted", results_of(&data["shards"]), text("agent")),
        "result.rejected" => format!("{} of {} refused: {}", results_of(&data["shards"]), text("agent"), text("code")),
        "lease.expired" => format!("{} took too long for {}", text("agent"), shards()),
        "lease.revoked" => format!("{} taken from {}: {}", shards(), text("agent"), text("reason")),
        "spot_check.chosen" => format!("{} of {} will be computed again", results_of(&data["shards"]), text("agent")),
        "spot_check.abandoned" => format!("Nobody could check {}", shards()),
        "credit.held" => format!("{} credits reserved", amount("amount")),
        "credit.accrued" => {
            format!("{} credits for {}", amount("charge"), counted(data["count"].as_u64().unwrap_or(0), "result"))
        }
        "credit.released" => format!("{} credits returned", amount("amount")),
        "credit.refunded" => format!("{} credits refunded for stages that run again", amount("amount")),
        "credit.posted" => format!("{} credits of {} can be paid out", amount("amount"), text("agent")),
        "credit.forfeited" => format!("{} lost {} credits for a wrong result", text("agent"), amount("amount")),
        "payout.requested" => format!("Asked for {} credits", amount("amount")),
        "payout.confirmed" => format!("{} credits were paid: {}", amount("amount"), text("reference")),
        "payout.returned" => format!("The payout was refused: {}", text("reason")),
        "credit.voided" => "A payment was reversed: the result was not signed in time".into(),
        "blob.recorded" => format!("File stored: {}", text("digest")),
        "effect.started" => format!("{} started on {}", text("effect"), text("node")),
        "effect.failed" => sentence(&text("detail")),
        "leader.started" => format!("{} leads from now on, term {}", text("node"), text("term")),
        "node.invited" => "A token for a new node was made".into(),
        "node.admitted" => format!("{} joined the cluster", text("node")),
        "node.moved" => format!("{} has another address", text("node")),
        "node.removed" => format!("{} was removed from the cluster", text("node")),
        "node.lost" => format!("{} does not answer", text("node")),
        "segment.archived" => format!("{} archived the events {} to {}", text("node"), text("first"), text("last")),
        "project.created" => format!("Project {} created", text("name")),
        "key.created" => format!("API key “{}” created", text("label")),
        "key.revoked" => "API key revoked".into(),
        "provider.created" => format!("Provider {} created", text("name")),
        "enrolment.created" => format!("A token for an agent of {} was made", text("provider")),
        "agent.enrolled" => format!("Enrolled for {}", text("provider")),
        "agent.joined" => format!("Connected to {}", text("node")),
        "agent.draining" => "Finishes its shards and takes no new ones".into(),
        "agent.lost" => format!("Connection lost: {}", text("reason")),
        "agents.observed" => format!("{} measured the agents' speed and latency", text("node")),
        "agent.proven_wrong" => format!("Gave a wrong result for shard {} of {}", text("shard"), text("job")),
        "agent.quarantined" => format!("No longer trusted: {}", trust_reason(&text("reason"))),
        "agent.released" => format!("Trusted more than before: {}", trust_reason(&text("reason"))),
        "agent.removed" => format!("Removed for good: {}", trust_reason(&text("reason"))),
        "agent.trust_level_requested" => format!("An operator decided “{}”: {}", text("to"), text("reason")),
        "results.signed" => format!("Signed its results up to number {}", text("upto")),
        "credits.issued" => format!("{} credits issued: {}", amount("amount"), text("reference")),
        "verification.changed" => format!("Checks changed: {}", short_fields(&data["settings"])),
        "agent.key_replaced" => "Has another key".into(),
        "quota.set" => "The project has other limits".into(),
        "prices.changed" => "Prices changed".into(),
        "state.rooted" => format!("Digest of the state after event {}", text("upto")),
        "attempt.logged" => format!("{} printed an error for shard {}", text("agent"), text("shard")),
        "checkpoint.received" => format!("{} sent a part of shard {}", text("agent"), text("shard")),
        "shard.resumed" => format!("{} goes on with shard {} where another stopped", text("agent"), text("shard")),
        _ => short_fields(data),
    }
}

/// Why an agent's standing changed, in words.
fn trust_reason(code: &str) -> &str {
    match code {
        "requested" => "an operator asked for it",
        "contradicted" | "outvoted" => "others got another result",
        "refuted" => "an anchor got another result",
        "convicted" => "it gave a wrong result",
        "provider" | "suspended" => "other agents of its provider gave wrong results",
        "verified" => "others confirmed its results",
        "failing" => "it failed again and again",
        other => other,
    }
}

/// What a client changed about a job: `Paused: “the agents are needed elsewhere”`.
fn changed(data: &Value) -> String {
    let change = |(name, new): (&String, &Value)| {
        let words = name.trim_start_matches("limits.").replace(['.', '_'], " ");
        match (name.as_str(), new) {
            ("paused", Value::Bool(true)) => "paused".into(),
            ("paused", _) => "resumed".into(),
            (_, Value::Null) => format!("no {words} any more"),
            (_, new) => format!("{words} is now {}", value(new)),
        }
    };
    let changes = data["changes"].as_object().into_iter().flatten().map(change).collect::<Vec<_>>().join(", ");
    let reason = data["reason"].as_str().map_or_else(String::new, |reason| format!(": “{reason}”"));
    sentence(&changes).trim_end_matches('.').to_owned() + &reason
}

/// `shard 7`, or the number of shards in `[[first, last], …]`.
fn shards_of(runs: &Value) -> String {
    match (count_of(runs), runs[0][0].as_u64()) {
        (1, Some(only)) => format!("shard {}", grouped(only)),
        (count, _) => counted(count, "shard"),
    }
}

fn results_of(runs: &Value) -> String {
    counted(count_of(runs), "result")
}

/// A run is a pair, a list of pairs, or a single one.
fn count_of(runs: &Value) -> u64 {
    let length =
        |run: &Value| run[1].as_u64().zip(run[0].as_u64()).map_or(0, |(last, first)| last.saturating_sub(first) + 1);
    match runs[0].is_array() {
        true => runs.as_array().into_iter().flatten().map(length).sum(),
        false => length(runs),
    }
}

fn short_fields(data: &Value) -> String {
    let fields = data.as_object().into_iter().flatten().filter(|(_, item)| item.is_number() || item.is_string());
    let shown = fields.map(|(name, item)| format!("{} {}", name.replace('_', " "), value(item)));
    shown.filter(|field| field.len() < 60).take(4).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_change_is_a_sentence() {
        let data = json!({"changes": {"paused": true}, "reason": "lunch"});
        assert_eq!(changed(&data), "Paused: “lunch”");
        assert_eq!(changed(&json!({"changes": {"priority": 7}})), "Priority is now 7");
        assert_eq!(changed(&json!({"changes": {"limits.deadline": null}})), "No deadline any more");
    }

    #[test]
    fn runs_of_shards_are_counted() {
        assert_eq!(shards_of(&json!([[7, 7]])), "shard 7");
        assert_eq!(shards_of(&json!([[0, 3], [6, 7]])), "6 shards");
        assert_eq!(shards_of(&json!([0, 2559])), "2,560 shards");
    }
}
