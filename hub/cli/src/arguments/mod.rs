//! Parses and explains the arguments that several commands share. Nothing here talks to a hub.

pub mod each;
pub mod flags;
pub mod global;
pub mod input_filter;
pub mod kind_help;
pub mod spec_arguments;
pub mod time;
