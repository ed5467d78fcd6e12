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
      # Parts that share a build share a job. `standard` runs for every change, and the steps for a release in
      # hub/docs/contributing.md list the parts that a hosted runner cannot do.
      matrix:
        parts:
          - slow-tests portability oracles
          - demo openapi agents browser manual
          - system snakemake
          - python
          - simulation long-shards
          - fault-modes
          - upgrade outages together soak
          - planted-bugs
          - fuzz
          - packaging
          - clone
    runs-on: ubuntu-latest
    timeout-minutes: 330
    # With CI=true no test is skipped, so the checks need Debian's packages, root and namespaces.
    container:
      image: rust:1.100-bookworm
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
      - name: Install the packages that tests/install-tools does not
        run: |
          apt-get update
          apt-get install --yes bcftools bwa libpython3.11-testsuite mmdebstrap procps python3-venv samtools
      - name: Fetch Snakemake's workflows
        if: contains(matrix.parts, 'snakemake')
        run: |
          version=$(sed -n 's/^snakemake==//p' tests/snakemake/requirements.txt)
          git clone --depth 1 --branch "v$version" https://github.com/snakemake/snakemake /tmp/snakemake
          echo SNAKEMAKE_SOURCE=/tmp/snakemake >> "$GITHUB_ENV"
      - run: .ci/full ${{ matrix.parts }}
