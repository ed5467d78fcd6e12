//! The parts of the OpenAPI description that do not come from the handlers.

pub mod schemas;
pub mod stability;
pub mod values;
