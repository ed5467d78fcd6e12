//! Descriptions of the fields of job specs. The reference of jobs and the OpenAPI schemas are generated from them.
//!
//! Each family has its own in `<family>/fields.rs`. `tests/fields.rs` compares them with the specs that the families accept.

mod read;

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use serde_json::Value;

/// A kind of job.
#[derive(Clone, Debug)]
pub struct Kind {
    pub name: &'static str,
    /// What a job of this kind computes. Markdown.
    pub summary: &'static str,
    pub fields: Vec<Field>,
    pub variants: Vec<Variant>,
    /// A valid spec.
    pub example: Value,
}

/// The fields of an object that depend on another field's value.
#[derive(Clone, Debug)]
pub struct Variant {
    /// JSON pointer of the object from the spec.
    pub object: &'static str,
    /// JSON pointer and value of the field that selects this variant.
    pub selector: &'static str,
    pub value: &'static str,
    pub summary: &'static str,
    pub fields: Vec<Field>,
    /// A valid spec of this variant.
    pub example: Value,
}

/// A field of an object.
#[derive(Clone, Debug)]
pub struct Field {
    pub name: &'static str,
    pub value: Type,
    pub presence: Presence,
    /// Empty if the value has none.
    pub unit: &'static str,
    /// Markdown.
    pub description: &'static str,
}

/// What an absent field means.
#[derive(Clone, Debug)]
pub enum Presence {
    Required,
    /// The description says what happens without it.
    Optional,
    Default(Value),
}

/// JSON type and limits of a value.
#[derive(Clone, Debug)]
pub enum Type {
    Integer(RangeInclusive<u64>),
    /// An integer of 64 bits, or the same as a decimal string.
    Seed,
    /// `above`: the lower limit itself is excluded.
    Number {
        min: f64,
        max: f64,
        above: bool,
    },
    Boolean,
    String,
    Enum(&'static [&'static str]),
    /// The digest of an uploaded blob.
    Blob,
    /// The range limits the number of items.
    List(Box<Type>, RangeInclusive<usize>),
    Object(Vec<Field>),
    /// An object whose [`Variant`]s list its fields.
    Variants,
    /// Names chosen by the client, each with a value of one type.
    Map(Box<Type>),
    AnyOf(Vec<Type>),
}

impl Field {
    pub fn unit(self, unit: &'static str) -> Field {
        Field { unit, ..self }
    }
}

pub fn required(name: &'static str, value: Type, description: &'static str) -> Field {
    Field { name, value, presence: Presence::Required, unit: "", description }
}

pub fn optional(name: &'static str, value: Type, description: &'static str) -> Field {
    Field { name, value, presence: Presence::Optional, unit: "", description }
}

pub fn with_default(name: &'static str, value: Type, default: impl Into<Value>, description: &'static str) -> Field {
    Field { name, value, presence: Presence::Default(default.into()), unit: "", description }
}

/// Any finite number.
pub fn number() -> Type {
    between(f64::NEG_INFINITY, f64::INFINITY)
}

pub fn between(min: f64, max: f64) -> Type {
    Type::Number { min, max, above: false }
}

/// A number greater than `min`.
pub fn above(min: f64) -> Type {
    Type::Number { min, max: f64::INFINITY, above: true }
}

pub fn list(items: Type, count: RangeInclusive<usize>) -> Type {
    Type::List(Box::new(items), count)
}
