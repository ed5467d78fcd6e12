//! `forge agents …`

use super::{CommandResult, Session, confirm};
use crate::client::Request;
use crate::fail::Failure;
use crate::ids;
use crate::output::{self, Format, column, fields, text, wide, wide_fields};
use clap::{Args, Subcommand};
use forge_api::fields::suggestion;
use forge_api::readable::{counted, credits, slowdown};
use forge_event::VerificationSetting;
use serde_json::{Value, json};

const LIST_MAX: usize = 500;
/// `forge agents` alone.
pub const LIST: Verb = Verb::List { state: None, trust_level: None, slow: false, limit: LIST_MAX };

#[derive(Subcommand)]
pub enum Verb {
    /// List agents
    List {
        /// ready, busy, draining or offline
        #[arg(long)]
        state: Option<String>,
        /// probation, trusted, quarantined or removed
        #[arg(long)]
        trust_level: Option<String>,
        /// Only those that take at least twice the usual time of their class
        #[arg(long)]
        slow: bool,
        #[arg(long, default_value_t = LIST_MAX)]
        limit: usize,
    },
    /// Show an agent
    Show { id: String },
    /// Explain why an agent has no work
    Explain { id: String },
    /// Assign no further work to an agent
    Drain {
        id: String,
        #[arg(long)]
        reason: Option<String>,
    },
    /// Give an agent one shard at a time, and have all its results computed again, until ten in a row are confirmed
    Quarantine(TrustLevelArguments),
    /// Release an agent from the quarantine; it is then treated as a new one
    Release(TrustLevelArguments),
    /// Remove an agent for good: its session ends, and it may not return
    Remove(TrustLevelArguments),
    /// Show or change how often results are checked, and how soon agents gain and lose trust
    #[command(after_help = "Examples:
  forge agents checks
  forge agents checks standard_percent=15 trusted_after=10
  forge agents checks standard_percent=default
  forge agents checks alert_percent=0    # never check more after a wrong result")]
    Checks {
        /// New values. They apply at once, also to running jobs
        #[arg(value_name = "NAME=VALUE", value_parser = setting)]
        settings: Vec<(String, Option<u32>)>,
    },
    /// Create a one-time token that enrols one agent
    #[command(after_help = "Then, on the agent's machine:
  forge agent enrol TOKEN --data DIR
  forge agent run --data DIR")]
    Invite {
        /// Provider that earns the agent's credits
        #[arg(long)]
        provider: String,
        /// Validity of the token
        #[arg(long, default_value = "15m")]
        ttl: String,
        /// Trust the agent's results; for agents run by the operator
        #[arg(long)]
        anchor: bool,
    },
}

#[derive(Args)]
pub struct TrustLevelArguments {
    id: String,
    /// Why; the agent's provider sees it
    #[arg(long)]
    reason: String,
}

/// `standard_percent=15`; `None` for `default`.
fn setting(word: &str) -> Result<(String, Option<u32>), String> {
    let (name, value) = word.split_once('=').ok_or("write a name and a value, such as standard_percent=15")?;
    let names = VerificationSetting::ALL.map(VerificationSetting::name);
    if !names.contains(&name) {
        return Err(format!("there is no such setting: {}", suggestion(name, &names)));
    }
    let number = (value != "default").then(|| value.trim_end_matches('%').parse()).transpose();
    Ok((name.into(), number.map_err(|_| "a value is a whole number, or `default`")?))
}

/// Columns of an agent.
pub const FIELDS: &[output::Column] = &[
    fields("ID PROVIDER STATE"),
    column("STANDING", |a| {
        if a["anchor"] == true { format!("{}, anchor", text(&a["trust_level"])) } else { text(&a["trust_level"]) }
    }),
    fields("CLASS REGION SLOTS LEASES NODE ACCEPTED FAILED"),
    column("TAKES", takes),
    wide("RTT ms", |a| text(&a["rtt_ms"])),
    wide_fields("SEALED SOFTWARE"),
    wide("RATES", rates),
];

/// Further columns of a list. A single agent has [`TRUST_LEVEL`] instead.
const IN_LISTS: &[output::Column] =
    &[wide("CONFIRMED", |a| text(&a["confirmed"])), wide("LEASE LIMIT", |a| text(&a["lease_limit"]))];

/// Lines about one agent's standing, after those of [`FIELDS`].
pub const TRUST_LEVEL: &[output::Column] = &[
    column("confirmed", |a| format!("{}, by other agents", counted(a["confirmed"].as_u64().unwrap_or(0), "result"))),
    column("lease limit", |a| match (a["lease_limit"].as_u64(), a["trust_level"].as_str()) {
        (Some(limit), Some(trust_level)) => format!("{limit}, because it is {}", word_for(trust_level)),
        _ => String::new(),
    }),
    column("standing since", |a| match &a["trust_level_change"] {
        Value::Null => String::new(),
        change => format!("{}: {}", text(&change["since"]), text(&change["text"])),
    }),
];

/// An agent as its owner sees it, who has no API key.
pub const OWN: &[output::Column] = &[
    column("agent", |a| text(&a["id"])),
    column("state", |a| output::state(&a["state"])),
    column("work", |a| text(&a["explanation"]["headline"])),
    column("would help", |a| {
        let help = a["explanation"]["suggestions"].as_array().into_iter().flatten();
        help.map(|help| text(&help["change"])).collect::<Vec<_>>().join("\n")
    }),
    column("done", |a| {
        let of = |field: &str| a[field].as_u64().unwrap_or(0);
        let failed =
            if of("failed") > 0 { format!(", {}", counted(of("failed"), "failed attempt")) } else { String::new() };
        format!("{}{failed}", counted(of("accepted"), "shard"))
    }),
    column("takes", takes),
    column("trust_level", trust_level),
    column("earned", |a| {
        let (earned, owner) = (&a["earnings"]["earned"], text(&a["earnings"]["name"]));
        earned
            .as_str()
            .map_or_else(String::new, |earned| format!("{} credits, by all agents of {owner}", credits(earned)))
    }),
    column("pending", |a| {
        owed(a, "held", "not checked yet: yours after two more confirmed results, or after two days at most")
    }),
    column("payable", |a| owed(a, "payable", "ask the operator for it")),
    column("paid", |a| owed(a, "paid", "")),
    column("lost", |a| owed(a, "clawed_back", "because of a wrong result")),
    wide_fields("class region slots leases node signed software"),
    wide("rates", rates),
];

/// An agent's time for a shard, compared with the usual time of its class.
fn takes(agent: &Value) -> String {
    let slow = if agent["slow"] == true { ", slow" } else { "" };
    agent["slowdown_percent"].as_u64().map_or_else(String::new, |percent| format!("{} usual{slow}", slowdown(percent)))
}

/// An amount of the provider's earnings, and what it means; nothing for zero.
fn owed(agent: &Value, field: &str, meaning: &str) -> String {
    match agent["earnings"][field].as_str().map(credits) {
        None => String::new(),
        Some(amount) if amount == "0" => String::new(),
        Some(amount) if meaning.is_empty() => amount,
        Some(amount) => format!("{amount}, {meaning}"),
    }
}

fn trust_level(agent: &Value) -> String {
    let name = text(&agent["trust_level"]);
    // The limit of a trusted agent is far above what its slots can use.
    let limit = agent["lease_limit"].as_u64().filter(|_| name != "trusted");
    let limit = limit.map_or_else(String::new, |limit| format!(", {} at once", counted(limit, "shard")));
    let confirmed = agent["confirmed"].as_u64().unwrap_or(0);
    let since = match &agent["trust_level_change"] {
        Value::Null => String::new(),
        change => format!("\n{}, since {}", text(&change["text"]), text(&change["since"])),
    };
    format!("{}{limit}; others confirmed {}{since}", word_for(&name), counted(confirmed, "result"))
}

fn word_for(trust_level: &str) -> &str {
    if trust_level == "probation" { "new (on probation)" } else { trust_level }
}

/// Prints an agent with its standing.
pub fn print(format: output::Format, agent: &Value) {
    output::object_of(format, agent, &[FIELDS, TRUST_LEVEL]);
}

/// Speed of one slot for each kind of job, relative to the cost model of that kind.
fn rates(agent: &Value) -> String {
    let rates = agent["rates"].as_array().into_iter().flatten();
    let shown =
        rates.map(|r| format!("{} {:.2}", text(&r["kind"]), r["units_per_second"].as_f64().unwrap_or(0.0) / 1e9));
    shown.collect::<Vec<_>>().join(", ")
}

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    let (client, format) = (&session.client, session.global.output);
    match verb {
        Verb::List { state, trust_level, slow, limit } => {
            let filters = [("state", state), ("trust_level", trust_level), ("slow", slow.then(|| "true".into()))];
            let page = client.pages("/v1/agents", &filters, limit).await?;
            output::list(format, &page, &[FIELDS, IN_LISTS].concat());
            if page["next_page_token"].is_string() {
                output::hint(format, "more agents are not shown (use --limit)");
            }
        }
        Verb::Show { id } => {
            let id = ids::AGENT.find(client, &id).await?;
            print(format, &client.json(Request::get(format!("/v1/agents/{id}"))).await?);
        }
        Verb::Explain { id } => return super::job::explain(session, &ids::AGENT.find(client, &id).await?).await,
        Verb::Drain { id, reason } => {
            let id = ids::AGENT.find(client, &id).await?;
            confirm(session.global.yes, &format!("Drain {id} until it is restarted"))?;
            let body = reason.map_or_else(|| json!({}), |reason| json!({"reason": reason}));
            print(format, &client.json(Request::post(format!("/v1/agents/{id}/drain"), body)).await?);
        }
        Verb::Quarantine(arguments) => change_trust_level(session, "quarantine", arguments).await?,
        Verb::Release(arguments) => change_trust_level(session, "release", arguments).await?,
        Verb::Remove(arguments) => {
            confirm(session.global.yes, &format!("Remove {} from the cluster", arguments.id))?;
            change_trust_level(session, "remove", arguments).await?;
        }
        Verb::Checks { settings } => {
            let request = match settings.is_empty() {
                true => Request::get("/v1/verification"),
                false => Request::patch("/v1/verification", settings.into_iter().collect()),
            };
            let body = client.json(request).await?;
            if matches!(format, Format::Table | Format::Wide) {
                output::out(&format!("{}\n\n", text(&body["summary"])));
            }
            output::list(format, &body, &[fields("NAME VALUE DEFAULT MEANING")]);
        }
        Verb::Invite { provider, ttl, anchor } => {
            let provider = ids::PROVIDER.find(client, &provider).await?;
            let body = json!({"provider": provider, "ttl": ttl, "anchor": anchor});
            let body = client.json(Request::post("/v1/agents/enrolments", body)).await?;
            let fields = [fields("token provider"), column("expires", |e| text(&e["expires_at"]))];
            output::object(format, &body, &fields);
        }
    }
    Ok(0)
}

async fn change_trust_level(session: &Session, verb: &str, arguments: TrustLevelArguments) -> Result<(), Failure> {
    let id = ids::AGENT.find(&session.client, &arguments.id).await?;
    let request = Request::post(format!("/v1/agents/{id}/{verb}"), json!({"reason": arguments.reason}));
    print(session.global.output, &session.client.json(request).await?);
    Ok(())
}
