//! Detects this machine's instruction sets.

/// Returns whether the kernels can use fused multiply-add instructions. On x86 they also need AVX2.
pub(crate) fn has_fma() -> bool {
    !cfg!(any(target_arch = "x86", target_arch = "x86_64")) || !matches!(pulp::Arch::new(), pulp::Arch::Scalar)
}

#[cfg(target_arch = "x86_64")]
pub(crate) fn cpu_class() -> &'static str {
    if std::is_x86_feature_detected!("avx512f") {
        "avx512"
    } else if std::is_x86_feature_detected!("avx2") {
        "avx2"
    } else {
        "sse2"
    }
}

#[cfg(target_arch = "aarch64")]
pub(crate) fn cpu_class() -> &'static str {
    "neon"
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
pub(crate) fn cpu_class() -> &'static str {
    "scalar"
}
