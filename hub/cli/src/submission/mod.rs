//! Turns options and local files into the submission of a job or a sweep.

pub mod after;
mod grid;
pub mod input_files;
pub mod submit;
pub mod sweep;
