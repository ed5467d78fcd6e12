//! Declarative descriptions of JSON fields, for job specs and REST request bodies alike.
//!
//! A description is the single source for validation ([`Type::read`]), JSON Schema ([`Type::schema`]), the job
//! reference, the CLI's arguments and the dashboard's form. Validation reports every error at once, each with a JSON
//! pointer, a code, a message and a suggested fix. Unknown fields are rejected, and `null` counts as absent.
//!
//! # Examples
//!
//! ```
//! use forge_spec::faults::Faults;
//! use forge_spec::fields::{Type, required, with_default};
//! use serde_json::{Value, json};
//!
//! let body = Type::Object(vec![
//!     required("model", Type::Enum(&["european", "asian"]), "Option style."),
//!     with_default("steps", Type::Integer(1..=1000), 252, "Number of time steps."),
//! ]);
//! let mut faults = Faults::default();
//! let valid: Option<Value> = body.read(&json!({"model": "asian"}), &mut faults);
//! assert_eq!(valid, Some(json!({"model": "asian", "steps": 252})));
//!
//! body.read::<Value>(&json!({"model": "american", "step": 12}), &mut faults);
//! let faults = faults.into_vec();
//! assert_eq!(faults[0].fix.as_deref(), Some("did you mean `steps`?"));
//! assert_eq!(faults[1].detail, "unknown model `american`; expected one of european, asian");
//! ```

pub mod duration;
mod example;
pub mod integer;
mod parse;
mod read;
mod schema;

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use serde_json::Value;

pub use parse::parse;

/// The description of a job kind's spec.
#[derive(Clone, Debug)]
pub struct Kind {
    pub name: &'static str,
    /// What a job of this kind computes, in Markdown.
    pub summary: &'static str,
    pub fields: Vec<Field>,
    pub variants: Vec<Variant>,
    /// A valid spec.
    pub example: Value,
}

/// The fields that a nested object of a spec has when another field, the selector, has a given value. For example, the
/// fields of `params` depend on `model`.
#[derive(Clone, Debug)]
pub struct Variant {
    /// JSON pointer to the object whose fields this variant describes, such as `/params`, relative to the spec.
    pub object: &'static str,
    /// JSON pointer to the field whose value selects the variant, such as `/model`, relative to the spec.
    pub selector: &'static str,
    /// The selector's value for this variant.
    pub value: &'static str,
    pub summary: &'static str,
    pub fields: Vec<Field>,
    /// A valid spec that uses this variant.
    pub example: Value,
}

/// A field of a JSON object.
#[derive(Clone, Debug)]
pub struct Field {
    pub name: &'static str,
    pub value: Type,
    pub presence: Presence,
    /// The unit of the field's values, such as `m/s`. Empty for dimensionless values.
    pub unit: &'static str,
    /// User documentation, in Markdown.
    pub description: &'static str,
}

/// Whether a field may be omitted.
#[derive(Clone, Debug)]
pub enum Presence {
    Required,
    /// The field may be omitted, and has no fixed default. Its description says what happens if it is omitted.
    Optional,
    Default(Value),
}

/// The JSON type of a value and the constraints on it.
#[derive(Clone, Debug)]
pub enum Type {
    /// An integer. Exact floats such as `1e6` are accepted too, and so is a [large one](integer) in quotes.
    Integer(RangeInclusive<u64>),
    /// An unsigned 64-bit integer, written as a number or a decimal string.
    Seed,
    /// A finite number. With `above`, the lower bound is exclusive.
    Number {
        min: f64,
        max: f64,
        above: bool,
    },
    Boolean,
    String,
    /// A string with a syntax of its own, such as a duration or an ID.
    Formatted(Format),
    /// One of a fixed set of strings.
    Enum(&'static [&'static str]),
    /// The digest of an uploaded blob.
    Blob,
    /// Like [`Type::Blob`], or a file on a volume, written as `volume:NAME/PATH`. The kind's adapter replaces such a
    /// reference with a digest before it reads the spec.
    File,
    /// An array, with the allowed range of lengths.
    List(Box<Type>, RangeInclusive<usize>),
    Object(Vec<Field>),
    /// An object with exactly one of these optional fields.
    Choice(Vec<Field>),
    /// An object whose fields depend on another field and are described separately, usually by [`Variant`]s.
    Variants,
    /// An object with arbitrary keys.
    Map(Box<Entries>),
    /// A value of any one of these types. Object types are told apart by their first field, a [`Type::Enum`] with a
    /// single value. If that field has a default, it may be omitted. The value is then read as the object type that has
    /// the most of the given fields, or as the first such type if several tie.
    AnyOf(Vec<Type>),
}

/// The syntax of a [`Type::Formatted`] string.
#[derive(Clone, Debug)]
pub struct Format {
    /// A description of the syntax for error messages. It completes the sentence "`field` must be …".
    pub expected: &'static str,
    pub example: &'static str,
    pub accepts: fn(&str) -> bool,
    /// An object of JSON Schema keywords that express the syntax, such as `pattern`.
    pub keywords: Value,
}

/// The entries of a [`Type::Map`].
#[derive(Clone, Debug)]
pub struct Entries {
    pub key: Type,
    pub value: Type,
    pub count_max: usize,
    /// Whether values may be `null`, as in a merge patch.
    pub nullable: bool,
}

/// Declares a struct together with `fields()`, which returns the [`Field`]s that describe it.
///
/// Each field has the form `name: RustType = presence(type)`, optionally followed by `in "unit"`, where `presence` is
/// [`required`], [`optional`] or [`with_default`]. Its doc comment becomes its description.
#[macro_export]
macro_rules! described {
    ($(#[$meta:meta])* pub struct $type:ident {$(
        $(#[doc = $doc:literal])* $(#[serde $serde:tt])?
        $field:ident: $rust:ty = $presence:ident($($argument:expr),+) $(in $unit:literal)?,
    )*}) => {
        $(#[$meta])*
        pub struct $type {
            $($(#[doc = $doc])* $(#[serde $serde])? pub $field: $rust,)*
        }

        impl $type {
            /// Describes the fields, in the order of their declaration.
            pub fn fields() -> Vec<$crate::fields::Field> {
                [$($crate::fields::$presence(stringify!($field), $($argument,)+ concat!($($doc),*).trim())$(.unit($unit))?),*].into()
            }
        }
    };
}

impl Field {
    /// Returns whether the field's values are [durations](duration).
    pub fn is_duration(&self) -> bool {
        matches!(&self.value, Type::Formatted(format) if duration::parse(format.example).is_ok())
    }

    /// Sets the unit of the field's values.
    pub fn unit(self, unit: &'static str) -> Field {
        Field { unit, ..self }
    }
}

/// Describes a field that must be present.
pub fn required(name: &'static str, value: Type, description: &'static str) -> Field {
    Field { name, value, presence: Presence::Required, unit: "", description }
}

/// Describes a field that may be omitted and has no default.
pub fn optional(name: &'static str, value: Type, description: &'static str) -> Field {
    Field { name, value, presence: Presence::Optional, unit: "", description }
}

/// Describes a field that takes the value `default` if it is omitted.
pub fn with_default(name: &'static str, value: Type, default: impl Into<Value>, description: &'static str) -> Field {
    Field { name, value, presence: Presence::Default(default.into()), unit: "", description }
}

/// Any finite number.
pub fn number() -> Type {
    between(f64::NEG_INFINITY, f64::INFINITY)
}

/// A number in `min..=max`.
pub fn between(min: f64, max: f64) -> Type {
    Type::Number { min, max, above: false }
}

/// A number greater than `min`.
pub fn above(min: f64) -> Type {
    Type::Number { min, max: f64::INFINITY, above: true }
}

/// An array of `items` whose length is within `count`.
pub fn list(items: Type, count: RangeInclusive<usize>) -> Type {
    Type::List(Box::new(items), count)
}
