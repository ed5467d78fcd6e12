//! Verification settings.

use crate::fields::{Request, request};
use crate::readable;
use forge_adapters::fields::{Type, optional};
use forge_event::{Timestamp, VerificationChanged, VerificationSetting};
use forge_projections::alert::EXTRA_PERCENT;
use forge_projections::{FieldFault, World};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// A spot check rate or trust threshold.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Setting {
    #[schema(example = "standard_percent")]
    pub name: String,
    pub value: u32,
    pub default: u32,
    pub meaning: String,
}

/// All settings for checks of results, and how much is checked just now.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Settings {
    pub data: Vec<Setting>,
    /// Percentage of a trusted agent's results that are computed again in jobs with the standard checks, without the extra checks with
    /// which an alert begins.
    pub current_percent: u32,
    /// Until when more is checked because results differed. Null if there is no alert.
    pub alert_until: Option<String>,
    /// How much is checked and why, for people.
    #[schema(example = "The hub checks 5 % of a trusted agent's results.")]
    pub summary: String,
}

impl Settings {
    pub fn of(world: &World, now: Timestamp) -> Settings {
        let shown = |setting: VerificationSetting| Setting {
            name: setting.name().into(),
            value: world.setting(setting),
            default: setting.default_value(),
            meaning: setting.meaning().into(),
        };
        Settings {
            data: VerificationSetting::ALL.map(shown).into(),
            current_percent: world.current_percent(now),
            alert_until: world.alert_until(now).map(|until| until.to_string()),
            summary: summary(world, now),
        }
    }
}

fn summary(world: &World, now: Timestamp) -> String {
    let (percent, standard) = (world.current_percent(now), world.setting(VerificationSetting::StandardPercent));
    let Some(until) = world.alert_until(now) else {
        let off = if world.are_alerts_on() { "" } else { " Alerts are off, because alert_percent is not above that." };
        return format!("The hub checks {percent} % of a trusted agent's results.{off}");
    };
    let (left, extra) = (readable::about(until.since(now).0), (percent + EXTRA_PERCENT).min(100));
    let at_first = match world.setting(VerificationSetting::AlertChecks) > 0 && extra > percent {
        true => format!(", and {extra} % until the agent's extra checks are used up"),
        false => String::new(),
    };
    format!(
        "Results differed, so the hub is on alert for another {left}. It checks {percent} % of a trusted agent's results instead of {standard} %{at_first}."
    )
}

/// Body of `PATCH /v1/verification`: setting values by name.
#[derive(Deserialize)]
pub struct SettingsPatch(BTreeMap<String, Option<u32>>);

request!(@impl SettingsPatch, "New values for some settings. Null restores the default.", {
    let field = |setting: VerificationSetting| {
        let (min, max) = setting.range().into_inner();
        optional(setting.name(), Type::Integer(min.into()..=max.into()), setting.meaning())
    };
    Type::Object(VerificationSetting::ALL.map(field).into())
});

/// Validates a [`SettingsPatch`].
///
/// # Errors
/// One fault per invalid field.
pub fn read(body: &Value) -> Result<VerificationChanged, Vec<FieldFault>> {
    let SettingsPatch(values) = Request::read(body)?;
    let change =
        |setting: VerificationSetting| Some((setting, values.get(setting.name())?.unwrap_or(setting.default_value())));
    Ok(VerificationChanged { settings: VerificationSetting::ALL.into_iter().filter_map(change).collect() })
}
