//! Builds the earnings statements of providers and the spending statements of projects from the ledger's daily totals.

use forge_api::books::{DailyEarnings, Deduction, DeductionReason, HeldEarnings, HoldReason, Spending};
use forge_api::text::signed_credits;
use forge_event::{AgentId, Credits, ProviderId, Timestamp, UserId};
use forge_projections::World;
use forge_projections::ledger::{Account, Day, EarningsSums, SpendingSums};

/// Returns a provider's earnings as rows of a day, an agent and the totals for both. Several rows may have the same day
/// and agent.
pub fn earnings_rows(
    world: &World,
    provider: ProviderId,
) -> impl Iterator<Item = (Day, Option<AgentId>, EarningsSums)> {
    let upgrade = world.cluster.versions().before_books();
    let brought_forward = upgrade.map(|previous| (Day::of(previous.at), None, earnings_before_books(world, provider)));
    let brought_forward = brought_forward.filter(|(_, _, sums)| *sums != EarningsSums::default());
    world.ledger.books().earnings(provider).chain(brought_forward)
}

/// Returns the part of a provider's lifetime earnings that no daily total covers. That part dates from the formats
/// before 4, which kept no daily totals.
fn earnings_before_books(world: &World, provider: ProviderId) -> EarningsSums {
    let mut booked = EarningsSums::default();
    for (_, _, sums) in world.ledger.books().earnings(provider) {
        booked += sums;
    }
    let lifetime = world.ledger.earnings(provider);
    let signed_pay = lifetime.earned - world.ledger.unsigned_pay(provider).0;
    let paid = lifetime.paid.cast_signed();
    EarningsSums {
        earned: signed_pay.cast_signed() - booked.earned,
        // Those formats did not distinguish forfeited earnings from refunded ones.
        lost_by_verdict: lifetime.forfeited.cast_signed() - booked.forfeited(),
        released: world.ledger.balance(Account::ProviderPayable(provider)) + paid - booked.released,
        paid: paid - booked.paid,
        ..EarningsSums::default()
    }
}

pub fn daily_earnings(world: &World, day: Day, agent: Option<AgentId>, sums: &EarningsSums) -> DailyEarnings {
    let deductions = [
        (DeductionReason::WrongResult, sums.lost_by_verdict),
        (DeductionReason::Refunded, sums.refunded),
        (DeductionReason::Shared, sums.shared),
        (DeductionReason::NotSigned, sums.not_signed),
    ];
    let deductions = deductions.into_iter().filter(|(_, amount)| *amount != 0);
    DailyEarnings {
        day: date(day),
        agent: agent.map(|id| id.to_string()),
        host: agent.and_then(|id| host(world, id)),
        results: sums.result_count,
        earned: signed_credits(sums.earned),
        forfeited: signed_credits(sums.forfeited()),
        released: signed_credits(sums.released),
        paid: signed_credits(sums.paid),
        deductions: deductions.map(|(reason, amount)| Deduction { reason, amount: signed_credits(amount) }).collect(),
    }
}

/// Lists an agent's earnings that cannot be paid out yet, with the reason and the release date. All amounts under
/// review are summed into one row, so that they reveal nothing about individual projects.
pub fn held_earnings(world: &World, agent: AgentId) -> Vec<HeldEarnings> {
    let row = |amount: Credits, reason, payable_at: Option<Timestamp>| HeldEarnings {
        agent: Some(agent.to_string()),
        host: host(world, agent),
        amount: amount.to_string(),
        reason,
        payable_at: payable_at.map(|at| at.to_string()),
    };
    let is_frozen = world.verification.trust()[agent].is_holdback_frozen();
    let reason = if is_frozen { HoldReason::Quarantined } else { HoldReason::HoldingPeriod };
    let mut rows = Vec::new();
    for (due, amount) in world.ledger.release_schedule(agent) {
        rows.push(row(amount, reason, Some(world.clocks().date_of(due))));
    }
    let under_review = Credits(world.ledger.reviews(agent).map(|(_, review)| review.amount.0).sum());
    if under_review.0 > 0 {
        rows.push(row(under_review, HoldReason::UnderReview, None));
    }
    rows
}

/// Describes a provider's pay for results that have yet to be signed, if there is any.
pub fn unsigned_earnings(world: &World, provider: ProviderId) -> Option<HeldEarnings> {
    let amount = world.ledger.unsigned_pay(provider);
    if amount.0 == 0 {
        return None;
    }
    Some(HeldEarnings {
        agent: None,
        host: None,
        amount: amount.to_string(),
        reason: HoldReason::Unsigned,
        payable_at: None,
    })
}

pub fn spending(world: &World, day: Option<Day>, user: Option<UserId>, sums: &SpendingSums) -> Spending {
    Spending {
        day: day.map(date),
        user: user.map(|id| id.to_string()),
        user_name: user.and_then(|id| world.tenants.users().get(id)).map(|user| user.name.clone()),
        charged: signed_credits(sums.charged),
        refunded: signed_credits(sums.refunded),
        spent: signed_credits(sums.charged - sums.refunded),
    }
}

fn host(world: &World, agent: AgentId) -> Option<String> {
    world.agents.get(agent).map(|agent| agent.capabilities.host.clone())
}

/// Formats a day, as in `2026-11-23`.
pub fn date(day: Day) -> String {
    day.start().to_string().split('T').next().unwrap_or_default().to_owned()
}
