//! The kernels: the code that computes the shards of the built-in numerical kinds of job. Only agents and tests depend
//! on this crate; the hub does not.
//!
//! Kernels are pure: a payload goes in, a result comes out, and blobs are accessed through [`host::Host`]. Specs, plans,
//! checks, reductions and the shared wire formats are in `forge-adapters`.
//!
//! # Examples
//!
//! ```
//! use forge_adapters::monte_carlo::{model::Model, payload::Payload, summary::ShardResult};
//! use forge_kernels::{host::Bare, monte_carlo};
//!
//! let payload = Payload {
//!     format: 1, model: Model::Pi, seed: 42, stream: 0, antithetic: false,
//!     first: 0, count: 10_000, edges: None, sketch: false, tail_lengths: [0; 2], samples: 10_000,
//! };
//! let result = monte_carlo::run(&payload.encode(), &mut Bare).expect("a valid payload");
//! let ShardResult { moments, .. } = forge_spec::encoding::decode(&result).expect("a valid result");
//! assert!((moments.sum.rounded_mean(moments.count) - 3.14).abs() < 0.1);
//! ```
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod blas;
pub mod cat_model;
pub mod climate_pca;
pub mod gpu;
pub mod host;
pub mod math;
pub mod monte_carlo;
pub mod random;
pub mod real;
pub mod volumes;
