//! Tests of the kernels together with their adapters. They share one binary because linking takes longer than most
//! tests. Run a subset with, for example, `cargo test -p forge-kernels-tests blas`.

mod blas;
mod cat_model;
mod climate_pca;
mod conformance;
mod ffmpeg;
mod golden;
mod monte_carlo;
mod opencl;
mod stages;
mod volumes;
