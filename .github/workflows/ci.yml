name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part: [lint, rust, python, web]
    runs-on: ubuntu-latest
    timeout-minutes: 60
    # With CI=true no test is skipped, so the checks need Debian's packages, root and namespaces.
    container:
      image: rust:1.100-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: apt-get update && apt-get install --yes procps python3-venv
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
      - uses: actions/cache@v4
        with:
          path: /var/cache/pip
          key: pip-${{ matrix.part }}-${{ hashFiles('**/requirements*.txt', 'tests/install-tools') }}
      - run: .ci/run ${{ matrix.part }}
        env:
          PIP_CACHE_DIR: /var/cache/pip
