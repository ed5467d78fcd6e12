//! Builds the REST response bodies for the cluster's settings, payouts and outages.

use forge_api::ledger::{Payout, PayoutState};
use forge_api::prices::Prices;
use forge_api::retention::{Retention, show_period};
use forge_api::scheduling::Scheduling;
use forge_api::text;
use forge_api::verification::{Setting, Settings};
use forge_event::{PricesChanged, TransferId, VerificationSetting};
use forge_projections::World;
use forge_projections::adapter::Adapters;
use forge_projections::explain::Explainer;
use forge_projections::ledger::{Payout as PayoutRecord, Settlement};

/// Returns the scheduler's settings.
pub fn scheduling(world: &World) -> Scheduling {
    Scheduling { preempt_after: world.scheduler.preemptions().after.map(forge_api::retention::show_period) }
}

/// Describes the cluster's settings for finished jobs.
pub fn retention(world: &World) -> Retention {
    let period = world.tenants.cluster_retention().map(show_period);
    Retention { retire_after: text::show_duration(world.jobs.retire_after()), period }
}

/// Returns a price table, together with the period for which earnings are held.
pub fn prices(world: &World, table: &PricesChanged, adapters: &dyn Adapters) -> Prices {
    Prices::of(table, |setting| world.verification.setting(setting), adapters)
}

/// Lists each verification setting with its value, its default and its meaning.
pub fn verification_settings(world: &World) -> Settings {
    let shown = |setting: VerificationSetting| Setting {
        name: setting.name().into(),
        value: world.verification.setting(setting),
        default: setting.default_value(),
        meaning: setting.meaning().into(),
    };
    Settings { data: VerificationSetting::ALL.map(shown).into() }
}

/// Describes a payout and how it was settled.
pub fn payout(id: TransferId, payout: &PayoutRecord) -> Payout {
    let (state, reference, reason) = match &payout.settled {
        None => (PayoutState::Pending, None, None),
        Some((_, Settlement::Paid { reference })) => (PayoutState::Paid, Some(reference.clone()), None),
        Some((_, Settlement::Returned { reason })) => (PayoutState::Returned, None, Some(reason.clone())),
    };
    Payout {
        id: id.to_string(),
        provider: payout.provider.to_string(),
        amount: payout.amount.to_string(),
        state,
        requested_at: payout.requested_at.to_string(),
        settled_at: payout.settled.as_ref().map(|(at, _)| at.to_string()),
        reference,
        reason,
    }
}

/// Describes the outages that are in progress.
pub fn outages(world: &World) -> Vec<String> {
    let outages = [Explainer(world).storage_outage(), Explainer(world).network_outage()];
    outages.into_iter().flatten().map(|outage| outage.text.to_owned()).collect()
}
