//! A minimal JSON object writer that preserves field order.

use alloc::string::String;
use alloc::vec::Vec;
use serde::Serialize;

/// A JSON object under construction.
pub struct Object(Vec<u8>);

impl Object {
    pub fn new() -> Self {
        Object(alloc::vec![b'{'])
    }

    fn write(&mut self, value: &(impl Serialize + ?Sized)) {
        self.0.extend(serde_json::to_vec(value).expect("exported values serialize to JSON"));
    }

    fn name(&mut self, name: &str) {
        if self.0.len() > 1 {
            self.0.push(b',');
        }
        self.write(name);
        self.0.push(b':');
    }

    pub fn field(mut self, name: &str, value: impl Serialize) -> Self {
        self.name(name);
        self.write(&value);
        self
    }

    /// Adds a field whose value is already serialized.
    pub fn json(mut self, name: &str, value: &str) -> Self {
        self.name(name);
        self.0.extend_from_slice(value.as_bytes());
        self
    }

    /// Adds a nested object.
    pub fn object(self, name: &str, fields: impl IntoIterator<Item = (impl AsRef<str>, impl Serialize)>) -> Self {
        let add = |object: Object, (name, value)| object.field(AsRef::as_ref(&name), value);
        let object = fields.into_iter().fold(Object::new(), add);
        self.json(name, &object.end())
    }

    pub fn end(mut self) -> String {
        self.0.push(b'}');
        String::from_utf8(self.0).expect("JSON is valid UTF-8")
    }
}

/// Adds the named fields of a struct to an [`Object`].
#[macro_export]
macro_rules! fields {
    ($object:expr, $value:expr, $($name:ident)*) => { $object$(.field(stringify!($name), &$value.$name))* };
}
pub use fields;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_keep_their_order() {
        let json = Object::new().field("b", 1).field("a", "x\"\n").field("c", None::<u8>).json("d", "{}").end();
        assert_eq!(json, r#"{"b":1,"a":"x\"\n","c":null,"d":{}}"#);
        assert_eq!(Object::new().end(), "{}");
    }
}
