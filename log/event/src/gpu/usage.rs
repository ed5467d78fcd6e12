//! Whether an agent computes built-in shards on its GPUs, as it tells the hub among its features.

use crate::{Features, named};

named! {
    /// Whether an agent computes the shards of built-in kinds on its GPUs, or why it does not.
    pub enum GpuUse {
        Used = "used",
        /// OpenCL is not installed, or does not list the GPU with double precision.
        NoOpenCl = "no_opencl",
        /// The GPU is slower than the agent's CPUs together.
        Slower = "slower",
        /// The GPU has computed other bits than the agent's CPU.
        Differs = "differs",
        /// The GPU's driver keeps crashing, hanging or returning errors.
        Failing = "failing",
        ..
    }
}

impl GpuUse {
    const PREFIX: &str = "gpu.";

    /// Returns the feature with which an agent reports this state.
    pub fn feature(self) -> alloc::string::String {
        [GpuUse::PREFIX, self.name()].concat()
    }

    /// Returns the state that an agent has reported, or `None` if it offers no GPU or its release cannot use one.
    pub fn reported_in(features: &Features) -> Option<GpuUse> {
        let name = features.iter().find_map(|feature| feature.strip_prefix(GpuUse::PREFIX))?;
        Some(GpuUse::ALL.into_iter().find(|state| state.name() == name).unwrap_or(GpuUse::Unknown))
    }

    /// Describes the state in words that can follow the name of a GPU.
    pub fn describe(self) -> &'static str {
        match self {
            GpuUse::Used => "used for Monte Carlo",
            GpuUse::NoOpenCl => "not used for Monte Carlo, because OpenCL cannot use it",
            GpuUse::Slower => "not used for Monte Carlo, because it is slower than the agent's CPUs",
            GpuUse::Differs => "not used for Monte Carlo, because its results differed from the CPU's",
            GpuUse::Failing => "not used for Monte Carlo, because its driver keeps failing",
            GpuUse::Unknown => "not used for Monte Carlo",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_travels_among_the_features() {
        for state in GpuUse::ALL {
            let features = Features::from_iter(["monte_carlo/4", &state.feature()]);
            assert_eq!(GpuUse::reported_in(&features), Some(state));
        }
        assert_eq!(GpuUse::reported_in(&Features::from_iter(["gpu.too_hot"])), Some(GpuUse::Unknown));
        assert_eq!(GpuUse::reported_in(&Features::from_iter(["monte_carlo/4"])), None);
    }
}
