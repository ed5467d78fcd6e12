//! Bodies about the settings for checks of results.

use crate::fields::{self, integer};
use forge_event::{VerificationChanged, VerificationSetting};
use forge_projections::{FieldFault, World};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::openapi::schema::{AdditionalProperties, ObjectBuilder, SchemaType, Type};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

/// A number that decides how often results are checked, or how soon agents gain and lose trust.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Setting {
    #[schema(example = "standard_percent")]
    pub name: String,
    pub value: u32,
    pub default: u32,
    pub meaning: String,
}

/// All settings for checks of results.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Settings {
    pub data: Vec<Setting>,
}

impl Settings {
    pub fn of(world: &World) -> Settings {
        let shown = |setting: VerificationSetting| Setting {
            name: setting.name().into(),
            value: world.setting(setting),
            default: setting.default_value(),
            meaning: setting.meaning().into(),
        };
        Settings { data: VerificationSetting::ALL.map(shown).into() }
    }
}

/// The body of `PATCH /v1/verification`, for the OpenAPI description. [`read`] reads it.
pub struct SettingsPatch;

impl ToSchema for SettingsPatch {}

impl PartialSchema for SettingsPatch {
    fn schema() -> RefOr<Schema> {
        let mut all =
            ObjectBuilder::new().description(Some("New values of some settings. Null gives one its default."));
        for setting in VerificationSetting::ALL {
            let (least, most) = setting.range().into_inner();
            let one = ObjectBuilder::new().schema_type(SchemaType::from_iter([Type::Integer, Type::Null]));
            all = all.property(
                setting.name(),
                one.minimum(Some(least)).maximum(Some(most)).description(Some(setting.meaning())),
            );
        }
        all.additional_properties(Some(AdditionalProperties::FreeForm(false))).into()
    }
}

/// Reads new values of some settings. `null` stands for the default.
///
/// # Errors
/// Every fault found.
pub fn read(body: &Value) -> Result<VerificationChanged, Vec<FieldFault>> {
    fields::body(body, &VerificationSetting::ALL.map(VerificationSetting::name), |fields| {
        let mut settings = Vec::new();
        for setting in VerificationSetting::ALL {
            if fields.names(setting.name()) {
                let (least, most) = setting.range().into_inner();
                let value = integer(fields, setting.name(), least.into(), most.into());
                settings.push((setting, value.map_or(setting.default_value(), |value| value as u32)));
            }
        }
        Some(VerificationChanged { settings })
    })
}
