//! The price table, in credits per CPU-hour.

use crate::fields::formats::{format, valid};
use crate::fields::{self, Request, request};
use core::ops::RangeInclusive;
use forge_contract::ledger::Price;
use forge_contract::{Adapters, FieldFault};
use forge_event::limits::WORDS_MAX;
use forge_event::{Credits, FailureCode, PricesChanged, Rate, VerificationSetting};
use forge_spec::faults::{Faults, excerpt, suggestion};
use forge_spec::fields::{Type, list};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;

/// The allowed prices of a CPU-hour, in micro-credits. A price cannot be zero, because the scheduler measures each
/// project's fair share in credits.
const PRICES: RangeInclusive<u128> = 1_000_000..=9_999_999_000;
/// A common factor of every price, in micro-credits, and of the 3,600 seconds in an hour. Both are divided by it, so
/// that the fraction for the price per second has small terms.
const STEP: u64 = 200;
const HOUR_SECONDS: u64 = 3600;

/// What a job that is submitted now pays. A job keeps the prices of its submission until it ends.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Prices {
    /// The version of the price table, which increases with every change.
    pub version: u32,
    /// The price of each kind, in alphabetical order.
    pub kinds: Vec<KindPrice>,
    /// The percentage of each charge that the agent's provider earns, before what it pays towards spot checks. A
    /// project's spot checks are paid from the rest. Where that falls short, the agent whose result is checked and the
    /// agent that checks it each bear half of the shortfall.
    #[schema(example = 90)]
    pub provider_percent: u64,
    /// The percentage of a trusted agent's results that are checked by default. An agent on probation is checked more
    /// often, and a quarantined one always.
    #[serde(default)]
    #[schema(example = 8)]
    pub spot_check_percent: u32,
    /// The number of confirmed results in a row that end an agent's probation.
    #[serde(default)]
    #[schema(example = 20)]
    pub trusted_after: u32,
    /// The number of days for which an agent's earnings are held before they become payable.
    #[serde(default)]
    #[schema(example = 3)]
    pub holding_days: Option<u32>,
    /// The price of a GPU, as a multiple of the price of a CPU.
    #[serde(default)]
    #[schema(example = 8)]
    pub gpu_weight: u16,
}

/// The price of one kind of job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct KindPrice {
    #[schema(example = "command")]
    pub kind: String,
    #[schema(example = "36.000000")]
    pub credits_per_cpu_hour: String,
}

impl Prices {
    /// Converts the stored price table to the API's response, with a price for every job kind, including the kinds that
    /// have no entry of their own in the table.
    pub fn of(table: &PricesChanged, setting: impl Fn(VerificationSetting) -> u32, adapters: &dyn Adapters) -> Prices {
        let kinds = rates(table, adapters).into_iter().map(|(kind, rate)| KindPrice {
            kind,
            credits_per_cpu_hour: Credits(rate.of(HOUR_SECONDS.into())).to_string(),
        });
        Prices {
            version: table.version,
            kinds: kinds.collect(),
            provider_percent: table.payout.of(100) as u64,
            spot_check_percent: setting(VerificationSetting::StandardPercent),
            trusted_after: setting(VerificationSetting::TrustedAfter),
            holding_days: Some(setting(VerificationSetting::HoldingDays)),
            gpu_weight: table.gpu_weight,
        }
    }
}

/// Returns the rate of every kind in alphabetical order, including the kinds that the table does not list.
fn rates(table: &PricesChanged, adapters: &dyn Adapters) -> Vec<(String, Rate)> {
    let mut kinds = adapters.kinds();
    kinds.sort_unstable();
    kinds.into_iter().filter_map(|kind| Some((kind.into(), Price::of(table, kind)?.0))).collect()
}

fn price() -> Type {
    let keywords = json!({"pattern": r"^[1-9][0-9]{0,3}(\.[0-9]{1,3}0{0,3})?$"});
    format("at least 1 and less than 10000 credits, with at most 3 decimal places", "36", keywords, |text| {
        text.parse().is_ok_and(|Credits(amount)| PRICES.contains(&amount) && amount.is_multiple_of(1000))
    })
}

request! {
    /// Body of `PATCH /v1/prices`.
    pub struct PricesRequest {
        /// The new price.
        credits_per_cpu_hour: Option<String> = optional(price()),
        /// The kinds that get this price. By default, all do.
        kinds: Option<Vec<String>> = optional(list(fields::formats::line("command"), 1..=WORDS_MAX)),
        /// The new price of a GPU, as a multiple of the price of a CPU.
        gpu_weight: Option<u16> = optional(Type::Integer(0..=1000)),
    }
}

/// Applies the [`PricesRequest`] in `body` to the `current` price table, and returns the new table. Returns `None` if
/// the request changes nothing.
///
/// # Errors
/// One fault per invalid field.
pub fn read(
    body: &Value,
    current: &PricesChanged,
    adapters: &dyn Adapters,
) -> Result<Option<PricesChanged>, Vec<FieldFault>> {
    let PricesRequest { credits_per_cpu_hour, kinds, gpu_weight } = Request::read(body)?;
    let known_kinds = adapters.kinds();
    let mut faults = Faults::default();
    for (position, kind) in kinds.iter().flatten().enumerate().filter(|(_, kind)| !known_kinds.contains(&kind.as_str()))
    {
        let detail = format!("unknown kind `{}`", excerpt(kind));
        faults.add(format!("/kinds/{position}"), FailureCode::UnknownKind, detail, &suggestion(kind, &known_kinds));
    }
    fields::finish(faults, Some(()))?;

    let gpu_weight = gpu_weight.unwrap_or(current.gpu_weight);
    let mut prices = rates(current, adapters);
    let mut has_changed = gpu_weight != current.gpu_weight;
    if let Some(price) = credits_per_cpu_hour {
        let Credits(amount_per_hour) = valid(&price);
        for (_, rate) in prices.iter_mut().filter(|(kind, _)| kinds.as_ref().is_none_or(|kinds| kinds.contains(kind))) {
            // A rate is a fraction: the amount per CPU-second. Dividing both terms by `STEP` only reduces it.
            has_changed |= rate.of(HOUR_SECONDS.into()) != amount_per_hour;
            *rate = Rate { num: amount_per_hour as u64 / STEP, den: HOUR_SECONDS / STEP };
        }
    }
    if !has_changed {
        return Ok(None);
    }
    Ok(Some(PricesChanged { version: current.version + 1, prices, gpu_weight, ..*current }))
}
