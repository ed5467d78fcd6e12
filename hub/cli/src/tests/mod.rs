//! Tests that need access to the binary's internal types.

mod reference;
mod surface;
