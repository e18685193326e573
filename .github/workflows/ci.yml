# Runs .ci/run for each change, and all tests every night. Both also check the dependencies for security advisories.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    container:
      image: rust:1-bookworm
      # Faults of networks and disks need network namespaces and mounts.
      options: --privileged --init
    env:
      FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
      # scripts/setup doesn't install Node.js.
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - name: Prepare
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add rustfmt clippy
          echo "CARGO_TARGET_DIR=$PWD/target" >>"$GITHUB_ENV"
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny,cargo-nextest
      - name: Checks and tests
        if: env.FULL == 'false'
        run: .ci/run
      - name: Install micromamba, which installs Kubernetes, Vault, CoreDNS and MinIO
        if: env.FULL == 'true'
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - name: All checks and tests, with new seeds
        if: env.FULL == 'true'
        run: .ci/run --full
      - name: Keep the reports of the runs with faults
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: jepsen
          path: target/jepsen
          if-no-files-found: ignore

  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: cargo deny --locked check advisories
