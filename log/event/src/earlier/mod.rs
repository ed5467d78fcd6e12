//! Reads the events of earlier cluster formats as today's events.
//!
//! The log is never rewritten, because its hashes are what auditors rely on. An old event is converted whenever it is
//! read instead. The encoding has no field names, so a reader must know how each earlier format differs from the next.
//! [`formats`] has that knowledge as one frozen table for each format, and [`Reader`] follows the tables.
//!
//! A converted event says what happened. It may not be possible to apply it, because the rules have changed too.

mod formats;

use crate::codec::append;
use crate::{AgentId, Event, JobId, Runs, ShardIndex};
use alloc::vec::Vec;
use core::cell::OnceCell;
use schemars::JsonSchema;
use serde::de::value::Error;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Error as _, IntoDeserializer, Visitor};
use serde::{Deserialize, Serialize};

/// Maximum number of fields of one struct that have changed.
const CONVERTED_FIELDS_MAX: usize = 8;

/// An agent's provisional failures of these tasks count after all, because the agent is not to blame for them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct FailuresConfirmed {
    pub job: JobId,
    pub agent: AgentId,
    pub tasks: Runs,
}

/// Several runs of a task have disagreed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct DisputeEnded {
    pub job: JobId,
    pub task: ShardIndex,
    /// The agents whose results differ from the majority's. Empty if there is no majority.
    pub outvoted: Vec<AgentId>,
}

/// Reads values that an earlier cluster format has encoded.
pub(crate) struct Reader<'de> {
    format: u8,
    /// The bytes that have not been read yet.
    rest: &'de [u8],
    /// Room for the converted fields of the current struct, which have to outlive its deserializer.
    room: core::slice::Iter<'de, OnceCell<Vec<u8>>>,
}

impl<'de> Reader<'de> {
    pub fn new(format: u8, bytes: &'de [u8]) -> Reader<'de> {
        Reader { format, rest: bytes, room: [].iter() }
    }

    /// Returns the number of bytes that have not been read yet.
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Reads a value whose encoding has never changed.
    pub fn unchanged<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        let (value, rest) = postcard::take_from_bytes(self.rest).map_err(Error::custom)?;
        self.rest = rest;
        Ok(value)
    }

    /// Reads an event, or a struct that the tables mention.
    pub fn converted<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        let room = [const { OnceCell::new() }; CONVERTED_FIELDS_MAX];
        let mut reader = Reader { format: self.format, rest: self.rest, room: room.iter() };
        let value = T::deserialize(&mut reader)?;
        self.rest = &self.rest[self.rest.len() - reader.remaining()..];
        Ok(value)
    }
}

/// Decodes one event of an earlier cluster format. Returns `None` if it is malformed.
pub fn decode_event(format: u8, bytes: &[u8]) -> Option<Event> {
    let mut reader = Reader::new(format, bytes);
    reader.converted().ok().filter(|_| reader.remaining() == 0)
}

fn encoded(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    append(value, &mut bytes);
    Ok(bytes)
}

impl<'de> de::Deserializer<'de> for &mut Reader<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("only events and structs are converted"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(Fields { reader: self, name, fields: fields.iter() })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let number = formats::event_number(self.format, self.unchanged()?);
        visitor.visit_enum(de::value::MapAccessDeserializer::new(Variant { reader: self, number }))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map identifier ignored_any
    }
}

/// An event, presented as a map from its type's number to its struct.
struct Variant<'r, 'de> {
    reader: &'r mut Reader<'de>,
    number: u32,
}

impl<'de> de::MapAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        seed.deserialize(self.number.into_deserializer()).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.reader)
    }
}

/// The fields that a struct has today, each of which is read as it was or converted.
struct Fields<'r, 'de> {
    reader: &'r mut Reader<'de>,
    name: &'static str,
    fields: core::slice::Iter<'static, &'static str>,
}

impl<'de> de::SeqAccess<'de> for Fields<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(field) = self.fields.next() else { return Ok(None) };
        let value = match formats::conversion(self.reader.format, self.name, field) {
            Some(convert) => {
                let bytes = convert(self.reader)?;
                let room = self.reader.room.next().expect("few fields have changed");
                seed.deserialize(&mut postcard::Deserializer::from_bytes(room.get_or_init(|| bytes)))
            }
            None => {
                let mut deserializer = postcard::Deserializer::from_bytes(self.reader.rest);
                let value = seed.deserialize(&mut deserializer);
                self.reader.rest = deserializer.finalize().map_err(Error::custom)?;
                value
            }
        };
        value.map(Some).map_err(Error::custom)
    }
}
