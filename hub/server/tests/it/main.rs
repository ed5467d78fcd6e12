//! Tests of a whole node. As unit tests, they would make the compiler generate all of the hub's code a second time.

mod core;
mod node;
mod openapi;
