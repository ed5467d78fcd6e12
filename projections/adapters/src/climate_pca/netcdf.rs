//! The NetCDF data model: dimensions, variables and attributes. Only agents parse the files.

use crate::number::Number;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// A dimension of a NetCDF file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dimension {
    pub name: String,
    /// For the record dimension, the number of records in the file.
    pub length: u64,
    /// Whether this is the record (unlimited) dimension.
    pub record: bool,
}

/// The type of a variable or attribute, or `None` for `char`.
pub type Kind = Option<Number>;

/// The value of a NetCDF attribute.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum AttributeValue {
    Text(String),
    Numbers(Number, Vec<f64>),
    /// A compound, opaque or variable-length value. It occurs only in a [`Header`], so that messages can name it.
    #[serde(skip)]
    UserDefined,
}

/// The description of a variable in a NetCDF header.
#[derive(Clone, PartialEq, Debug)]
pub struct Variable {
    pub name: String,
    /// Indices into [`Header::dimensions`].
    pub dimensions: Vec<usize>,
    pub kind: Kind,
    pub attributes: Vec<(String, AttributeValue)>,
}

impl Variable {
    /// Returns the attribute with this name, if there is one.
    pub fn attribute(&self, name: &str) -> Option<&AttributeValue> {
        self.attributes.iter().find(|(n, _)| n == name).map(|(_, text)| text)
    }

    /// Returns a text attribute, trimmed.
    pub fn text(&self, name: &str) -> Option<&str> {
        match self.attribute(name) {
            Some(AttributeValue::Text(words)) => Some(words.trim()),
            _ => None,
        }
    }
}

/// The dimensions, variables and global attributes of a NetCDF file.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Header {
    pub dimensions: Vec<Dimension>,
    pub variables: Vec<Variable>,
    /// The global attributes.
    pub attributes: Vec<(String, AttributeValue)>,
}

impl Header {
    /// Returns the length of each of a variable's dimensions.
    pub fn shape(&self, variable: &Variable) -> Vec<u64> {
        variable.dimensions.iter().map(|d| self.dimensions[*d].length).collect()
    }
}
