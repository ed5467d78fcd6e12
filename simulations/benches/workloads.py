"""Compares the built-in kinds, at their default settings, with the tools that a user would run on one machine.

    FORGE=target/release/forge python workloads.py [NAME ...]

A NAME selects the rows that contain it, such as `pca` or `large`. The table goes to stderr and the JSON to stdout.
Requires Linux, Python 3.11 and requirements-workloads.txt, and to count bytes root, `ip` and `nft`. Absent peers are
skipped. The hub listens on $PORT. README.md explains the method, the rows and the columns.
"""

import contextlib
import json
import shutil
import sys
import tempfile

from speedup import blas, cat_model, ffmpeg, monte_carlo, pca, traffic
from speedup.case import Row
from speedup.figures import COLUMNS, measure

#: The peers of a large Monte Carlo row draw this share of the samples.
SAMPLED = 0.15

ROWS = {
    "mc-european-small": Row(lambda: monte_carlo.case("european", 3e6)),
    "mc-european-large": Row(lambda: monte_carlo.case("european", 3e8, share=SAMPLED)),
    "mc-european-q-small": Row(lambda: monte_carlo.case("european", 3e6, quantile=0.99)),
    "mc-european-q-large": Row(lambda: monte_carlo.case("european", 3e8, quantile=0.99, share=SAMPLED)),
    "mc-asian-small": Row(lambda: monte_carlo.case("asian", 3e4, size=252)),
    "mc-asian-large": Row(lambda: monte_carlo.case("asian", 1.5e6, size=252, share=SAMPLED)),
    "mc-heston-small": Row(lambda: monte_carlo.case("heston", 5e4, size=64)),
    "mc-heston-large": Row(lambda: monte_carlo.case("heston", 2e6, size=64, share=SAMPLED)),
    "mc-expr-small": Row(lambda: monte_carlo.case("expr", 1e6)),
    "mc-expr-large": Row(lambda: monte_carlo.case("expr", 1e8, share=SAMPLED)),
    "mc-expr-q-small": Row(lambda: monte_carlo.case("expr", 1e6, quantile=0.99)),
    "mc-expr-q-large": Row(lambda: monte_carlo.case("expr", 1e8, quantile=0.99, share=SAMPLED)),
    "mc-var-small": Row(lambda: monte_carlo.case("var", 1e6, size=40, quantile=0.01)),
    "mc-var-large": Row(lambda: monte_carlo.case("var", 3e8, size=400, quantile=0.01, share=SAMPLED)),
    "mc-mean-small": Row(lambda: monte_carlo.case("mean", 1e4, size=501, quantile=0.975)),
    "mc-mean-large": Row(lambda: monte_carlo.case("mean", 1e4, size=100_001, quantile=0.975, share=SAMPLED)),
    "mc-median-small": Row(lambda: monte_carlo.case("median", 1e4, size=501, quantile=0.975)),
    "mc-median-large": Row(lambda: monte_carlo.case("median", 1e4, size=100_001, quantile=0.975, share=SAMPLED)),
    "blas-f64-tiny": Row(lambda: blas.product(200)),
    "blas-f64-small": Row(lambda: blas.product(700)),
    "blas-f64-large": Row(lambda: blas.product(5000)),
    "blas-f64-12k-upload": Row(lambda: blas.product(12_000), has_checker=True),
    "blas-f64-12k-volume": Row(lambda: blas.product(12_000), has_checker=True, is_on_volume=True),
    "blas-f32-small": Row(lambda: blas.product(700, dtype="f4")),
    "blas-f32-large": Row(lambda: blas.product(5000, dtype="f4")),
    "blas-gram-small": Row(lambda: blas.gram(100_000, 50), times_upload=True),
    "blas-gram-large": Row(lambda: blas.gram(2_000_000, 50), times_upload=True),
    "blas-gram-volume": Row(lambda: blas.gram(5_000_000, 50), is_on_volume=True),
    "blas-cholesky-tiny": Row(lambda: blas.cholesky(300)),
    "blas-cholesky-small": Row(lambda: blas.cholesky(1200)),
    "blas-cholesky-large": Row(lambda: blas.cholesky(7000)),
    "blas-cholesky-12k-upload": Row(lambda: blas.cholesky(12_000), has_checker=True),
    "blas-cholesky-12k-volume": Row(lambda: blas.cholesky(12_000), has_checker=True, is_on_volume=True),
    "pca-wide-tiny": Row(lambda: pca.case(steps=120, grid=(30, 60))),
    "pca-wide-small": Row(lambda: pca.case(steps=120, grid=(90, 180))),
    "pca-wide-large": Row(lambda: pca.case(steps=400, grid=(360, 720))),
    "pca-wide-volume": Row(lambda: pca.case(steps=500, grid=(720, 1440)), is_on_volume=True),
    "pca-square-small": Row(lambda: pca.case(steps=4200, grid=(60, 72))),
    "pca-square-large": Row(lambda: pca.case(steps=9000, grid=(100, 140))),
    "pca-square-volume": Row(lambda: pca.case(steps=20_000, grid=(140, 180)), is_on_volume=True),
    "pca-ensemble-small": Row(lambda: pca.case(members=4, steps=120, grid=(48, 96), zlib_level=4)),
    "pca-ensemble-large": Row(lambda: pca.case(members=10, steps=360, grid=(96, 192), zlib_level=4)),
    "pca-ensemble-volume": Row(
        lambda: pca.case(members=10, steps=240, grid=(432, 864), zlib_level=1), is_on_volume=True
    ),
    "cat-tiny": Row(lambda: cat_model.case(storms=20, locations=2000, peer_storms=20)),
    "cat-small": Row(lambda: cat_model.case(storms=100, locations=10_000, peer_storms=20)),
    "cat-large": Row(lambda: cat_model.case(storms=900, locations=90_000, peer_storms=10)),
    "ffmpeg-second-180p": Row(lambda: ffmpeg.case("320x180", seconds=1)),
    "ffmpeg-second-720p": Row(lambda: ffmpeg.case("1280x720", seconds=1)),
    "ffmpeg-small": Row(lambda: ffmpeg.case("320x180", seconds=60)),
    "ffmpeg-large": Row(lambda: ffmpeg.case("1280x720", seconds=60)),
}


def is_selected(name: str, words: list[str]) -> bool:
    if name.startswith("ffmpeg") and not shutil.which("ffmpeg"):
        return False
    return not words or any(word in name for word in words)


def main() -> None:
    counts_bytes = traffic.start_counting()
    results = {}
    print(f"{'':26}{'peer':9}", *(f"{column:>9}" for column in COLUMNS), file=sys.stderr)
    for name, row in ROWS.items():
        if not is_selected(name, sys.argv[1:]):
            continue
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            figures = measure(row, counts_bytes)
        results[name] = figures
        print(f"{name:26}{figures['peer']:9}", *(f"{figures[column]:9.3g}" for column in COLUMNS), file=sys.stderr)
    print(json.dumps(results).replace("NaN", "null"))


if __name__ == "__main__":
    main()
