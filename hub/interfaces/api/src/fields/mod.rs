//! Declares request bodies with the field descriptions of [`forge_spec::fields`].

pub(crate) mod formats;

use forge_contract::FieldFault;
use forge_spec::faults::Faults;
use forge_spec::fields::Type;
use serde::de::DeserializeOwned;
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{AdditionalProperties, Object, Schema, SchemaType};

pub use forge_spec::faults::suggestion;
pub use forge_spec::fields::parse;

/// A request body, declared with the `request!` macro.
pub trait Request: DeserializeOwned {
    /// Returns the description that drives both validation and the OpenAPI schema.
    fn describe() -> Type;

    /// Validates a body and fills in its defaults.
    ///
    /// # Errors
    /// One fault per invalid, missing or unknown field.
    fn read(body: &serde_json::Value) -> Result<Self, Vec<FieldFault>> {
        let mut faults = Faults::default();
        let request = Self::describe().read(body, &mut faults);
        finish(faults, request)
    }
}

/// Ends the validation of a request body: returns `value` if no field was invalid, and otherwise all of the faults.
pub(crate) fn finish<T>(faults: Faults, value: Option<T>) -> Result<T, Vec<FieldFault>> {
    faults.finish(value).map_err(|faults| faults.into_iter().map(FieldFault::from).collect())
}

/// Unwraps a field that has a default. It is an `Option` so that clients can omit it, but validation fills it in.
pub(crate) fn filled<T>(field: Option<T>) -> T {
    field.expect("validation fills in defaults")
}

/// Converts a body's description to a utoipa schema.
pub(crate) fn openapi_schema(body: &Type, description: &str) -> RefOr<Schema> {
    let mut schema = body.schema();
    let mut object = Object::with_type(SchemaType::AnyValue);
    object.description = Some(description.into());
    let mut subschemas_keyword = "anyOf";
    if matches!(body, Type::Object(_)) {
        // The default type is `object`.
        object.schema_type = SchemaType::default();
        object.required = serde_json::from_value(schema["required"].take()).unwrap_or_default();
        object.additional_properties = Some(Box::new(AdditionalProperties::FreeForm(false)));
        subschemas_keyword = "properties";
    }
    // utoipa cannot deserialize the nested schemas. Attach them as an extension, which it serializes verbatim.
    object.extensions = Some([(subschemas_keyword, schema[subschemas_keyword].take())].into_iter().collect());
    RefOr::T(Schema::Object(object))
}

/// Declares a request body: its Rust type, its validation and its OpenAPI schema.
///
/// Fields are written as for [`forge_spec::described`]. An enum is internally tagged by the field named after `by`.
/// The `@impl` form attaches a description to an existing type.
macro_rules! request {
    ($(#[doc = $doc:literal])* pub struct $type:ident $fields:tt) => {
        forge_spec::described! {
            $(#[doc = $doc])*
            #[derive(Clone, PartialEq, Default, Debug, serde::Serialize, serde::Deserialize)]
            pub struct $type $fields
        }

        $crate::fields::request!(@impl $type, concat!($($doc),*), forge_spec::fields::Type::Object($type::fields()));
    };
    ($(#[doc = $doc:literal])* pub enum $type:ident by $tag:literal {
        $($(#[doc = $variant_doc:literal])* $variant:ident = $name:literal $({
            $($(#[doc = $field_doc:literal])* $field:ident: $rust:ty = $presence:ident($($argument:expr),+),)*
        })?)*
    }) => {
        $(#[doc = $doc])*
        #[derive(Clone, PartialEq, Debug, serde::Serialize, serde::Deserialize)]
        #[serde(tag = $tag)]
        pub enum $type {
            $($(#[doc = $variant_doc])* #[serde(rename = $name)] $variant $({
                $($(#[doc = $field_doc])* $field: $rust,)*
            })?,)*
        }

        $crate::fields::request!(@impl $type, concat!($($doc),*), {
            use forge_spec::fields::{self, Type};
            Type::AnyOf(vec![$(Type::Object(vec![
                fields::required($tag, Type::Enum(&[$name]), concat!($($variant_doc),*).trim()),
                $($(fields::$presence(stringify!($field), $($argument,)+ concat!($($field_doc),*).trim()),)*)?
            ]),)*])
        });
    };
    (@impl $type:ident, $doc:expr, $description:expr) => {
        impl $crate::fields::Request for $type {
            fn describe() -> forge_spec::fields::Type {
                $description
            }
        }

        impl utoipa::ToSchema for $type {}

        impl utoipa::PartialSchema for $type {
            fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
                $crate::fields::openapi_schema(&<$type as $crate::fields::Request>::describe(), $doc.trim())
            }
        }
    };
}
pub(crate) use request;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{blob::SignRequest, requests::KeyRequest, submit::JobRequest};

    #[test]
    fn utoipa_preserves_every_schema_keyword() {
        fn check<R: Request + utoipa::PartialSchema>() {
            let mut expected = R::describe().schema();
            let actual = serde_json::json!(R::schema());
            expected["description"] = actual["description"].clone();
            assert_eq!(actual, expected);
        }
        check::<JobRequest>();
        check::<KeyRequest>();
        check::<SignRequest>();
    }
}
