# Builds the release files and the site for a tag, and keeps them as artifacts of the run. It publishes nothing.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    # The release files are installed and tried as root, in namespaces of their own.
    container:
      image: rust:1.100-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        run: grep --line-regexp --fixed-strings "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: apt-get update && apt-get install --yes procps python3-venv
      - run: hub/packaging/release.sh
      - run: hub/packaging/check.sh
      - run: hub/packaging/site/build.sh
        env:
          FORGE: target/x86_64-unknown-linux-gnu/dist/forge
      - uses: actions/upload-artifact@v4
        with:
          name: release-files
          path: target/release-files
          if-no-files-found: error
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: target/site
          if-no-files-found: error
