//! Tests that need access to the binary's internal types.

mod catalogue;
mod reference;
mod surface;
