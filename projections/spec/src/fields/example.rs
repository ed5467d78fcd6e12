//! Makes up a valid value of a type, so that an error can show what to write.

use super::{Field, Presence, Type};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

/// If an object has no required fields, its example in an error message shows this many of its optional fields.
const OPTIONAL_FIELDS_SHOWN: usize = 2;

impl Type {
    /// Returns a value of this type as JSON text. A digest, and the fields of a variant, are left as `…`.
    pub(super) fn example(&self) -> String {
        match self {
            Type::Integer(range) => 1.clamp(*range.start(), *range.end()).to_string(),
            Type::Seed => "42".into(),
            Type::Number { min, max, above } => {
                let lowest = if *above { min + 1.0 } else { *min };
                lowest.max(1.0).min(*max).to_string()
            }
            Type::Boolean => "true".into(),
            Type::String => "\"text\"".into(),
            Type::Formatted(format) => format!("\"{}\"", format.example),
            Type::Enum(values) => format!("\"{}\"", values.first().unwrap_or(&"")),
            Type::Blob | Type::File => "\"blake3:…\"".into(),
            Type::List(items, count) => {
                let item = items.example();
                if *count.start() > 1 { format!("[{item}, …]") } else { format!("[{item}]") }
            }
            Type::Object(fields) => {
                let is_required = |field: &&Field| matches!(field.presence, Presence::Required);
                if fields.iter().any(|field| is_required(&field)) {
                    object(fields.iter().filter(is_required))
                } else {
                    object(fields.iter().take(OPTIONAL_FIELDS_SHOWN))
                }
            }
            Type::Choice(fields) => object(fields.iter().take(1)),
            Type::Variants => "{…}".into(),
            Type::Map(entries) => format!("{{{}: {}}}", entries.key.example(), entries.value.example()),
            Type::AnyOf(types) => types.first().map(Type::example).unwrap_or_default(),
        }
    }
}

fn object<'f>(fields: impl Iterator<Item = &'f Field>) -> String {
    let entries = Vec::from_iter(fields.map(|field| format!("\"{}\": {}", field.name, field.value.example())));
    format!("{{{}}}", entries.join(", "))
}
