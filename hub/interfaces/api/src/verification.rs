//! Verification settings.

use crate::fields::{Request, request};

use forge_event::{VerificationChanged, VerificationSetting};
use forge_spec::fields::{Type, optional};

use forge_contract::FieldFault;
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

/// All verification settings.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Settings {
    pub data: Vec<Setting>,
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
    // An omitted setting is skipped, and a null one gets its default.
    let change =
        |setting: VerificationSetting| Some((setting, values.get(setting.name())?.unwrap_or(setting.default_value())));
    Ok(VerificationChanged { settings: VerificationSetting::ALL.into_iter().filter_map(change).collect() })
}
