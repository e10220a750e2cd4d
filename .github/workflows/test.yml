# Runs `.ci/run`: the first tier of tests, then the rest of `cargo xtask test --full`.
name: Test

on:
  pull_request:
  # A pull request can read only its own cache and that of its base branch.
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  # A cancelled run saves no cache.
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # The tests install Debian 12's packages. A fixed compiler keeps new lints from failing an unrelated change.
      image: rust:1.95-bookworm
      # The tests mount, and create namespaces and loop devices. The volume gives /tmp a real file system.
      options: --privileged --init --volume /dev:/dev --volume /tmp
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/cache@v4
        with:
          path: ~/.cache/holdfast
          key: dependencies-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.github/workflows/test.yml') }}
      - name: Run the tests
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          bash .ci/run
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v4
        with:
          name: test-logs
          path: target/test-logs

  oldest-compiler:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # The workspace's `rust-version`, with which release.yml builds the packages.
    container: rust:1.90-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check the build
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends cmake
          cargo check --locked --package holdfast --package xtask
