# Builds the artifacts of a tag, and attaches them to a draft release. A manual run creates no draft.
# CONTRIBUTING.md has the checklist.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  version:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
      - name: The tag matches Cargo.toml
        if: github.ref_type == 'tag'
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml

  linux:
    needs: version
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 300
    container:
      # This determines the oldest glibc that the artifacts support.
      image: rust:1-bookworm
      # The tests need namespaces and mounts.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - name: Install micromamba, which installs RocksDB
        if: runner.arch == 'X64'
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - run: scripts/release
      - run: scripts/release verify
      - run: scripts/release test --all
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/dist/artifacts
          if-no-files-found: error

  macos:
    needs: version
    runs-on: macos-15
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
      - name: Install the tools that the scripts use
        run: |
          rustup update stable
          brew install bash coreutils gnu-sed gnu-tar
          for tool in coreutils gnu-sed gnu-tar; do echo "$(brew --prefix "$tool")/libexec/gnubin"; done >>"$GITHUB_PATH"
      - run: scripts/release
      - name: The archive's program stores a key
        working-directory: ${{ runner.temp }}
        run: |
          tar -xf "$GITHUB_WORKSPACE"/target/dist/artifacts/*.tar.gz --strip-components 1
          bin/kvorum serve &
          trap 'kill $!' EXIT
          for _ in {1..30}; do bin/kvorum put colour blue && break; sleep 1; done
          [ "$(bin/kvorum get colour)" = blue ]
      - uses: actions/upload-artifact@v4
        with:
          name: macos
          path: target/dist/artifacts
          if-no-files-found: error

  draft:
    if: github.event_name == 'push'
    needs: [linux, macos]
    runs-on: ubuntu-latest
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: platforms
      - name: Combine and check the checksums
        run: |
          mv platforms/*/kvorum* .
          cat platforms/*/SHA256SUMS >SHA256SUMS
          sha256sum --check --strict SHA256SUMS
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag kvorum* SHA256SUMS \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
