name: Full checks

on:
  schedule:
    - cron: '17 2 * * 0'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    name: ${{ matrix.parts }}
    strategy:
      fail-fast: false
      # Parts that share a build share a job. `snakemake`, `clone`, `hosts` and `pools` need a prepared machine, the
      # benchmarks an idle one, and the other workflows run `standard` and `packaging`.
      matrix:
        parts:
          - slow-tests portability oracles
          - demo openapi browser manual programs liars
          - peers python-versions python-state
          - simulation durability hub-faults long-shards
          - upgrade outages soak
          - planted-bugs
          - fuzz
    runs-on: ubuntu-latest
    timeout-minutes: 330
    # With CI=true no test is skipped, so the checks need Debian's packages, root and namespaces.
    container:
      image: rust:1.95-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The upgrade builds the previous release.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: git config --global --add safe.directory "$PWD"
      - run: apt-get update && apt-get install --yes procps python3-venv
      - run: .ci/full ${{ matrix.parts }}
