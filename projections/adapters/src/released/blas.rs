//! The released plans of `blas` jobs.

use crate::blas::cholesky::CholeskyStage;
use crate::blas::grid::Grid;
use forge_contract::adapter::ShardCosts;
use serde::Deserialize;

/// The tiles of a product, or either the diagonal tile of a factor's column or the tiles below it.
#[derive(Deserialize)]
pub enum Plan {
    Product(Grid),
    Factor(CholeskyStage),
}

impl super::Released for Plan {}

impl Plan {
    /// Returns the cost of each shard.
    pub fn costs(&self) -> ShardCosts {
        match self {
            Plan::Product(grid) => grid.costs(),
            Plan::Factor(stage) => stage.rows().map(|row| stage.tiling.tile_ns(row, stage.col)).collect(),
        }
    }

    /// Returns the memory that a shard reserved.
    pub fn memory_bytes(&self) -> u64 {
        match self {
            Plan::Product(Grid { product, tile_shape: [count, rows, cols], .. }) => {
                let panel_length: u64 = 1 << ((1u64 << 21) / (rows + cols)).max(1).ilog2();
                let panels = (rows + cols) * panel_length.min(product.inner);
                product.dtype.bytes() * count * rows * cols + 8 * (3 * rows * cols + 2 * panels)
            }
            Plan::Factor(stage) => 4 * 8 * stage.tiling.side.pow(2),
        }
    }
}
