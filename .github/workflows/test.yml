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
      # The tests install Debian 12's packages. The compiler is the workspace's `rust-version`, so that new
      # lints fail no unrelated change.
      image: rust:1.100-bookworm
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
