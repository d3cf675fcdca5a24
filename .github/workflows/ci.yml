name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # The earlier releases are built from the history.
          fetch-depth: 0
      - run: rustup toolchain install 1.100.1 --component clippy,rustfmt && rustup default 1.100.1
      - uses: actions/setup-go@v5
        with:
          go-version: "1.27"
          cache-dependency-path: bins/tests/**/go.sum
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/setup-java@v4
        with:
          distribution: temurin
          java-version: "25"
      # `cargo xtask` installs the linters, helm and kube-apiserver with it. The runner has a browser.
      - uses: mamba-org/setup-micromamba@v2
      # The tests of full disks mount file systems in a user namespace.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - uses: actions/cache@v4
        with:
          path: |
            target/released/raftkv-*
            target/released/api-*
          key: released-${{ hashFiles('raft/testkit/src/releases.rs', 'bins/xtask/src/releases.rs') }}
      - run: .ci/run

  release:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: check
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.100.1 && rustup default 1.100.1
      - run: bins/packaging/release
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/dist
