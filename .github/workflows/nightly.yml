name: Long test suite

on:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}

env:
  CARGO_INCREMENTAL: "0"
  RUST_BACKTRACE: "1"
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  nightly:
    name: ${{ matrix.part }}
    # GitHub ends a job after six hours, so each part of `xtask/src/nightly/parts.rs` has its own.
    strategy:
      fail-fast: false
      matrix:
        part:
          - test
          - sim
          - sim-quick
          - sim-objects
          - sim-bytes
          - sim-groups
          - sim-lost-disks
          - sim-hidden-disks
          - sim-outgrown
          - sim-witness
          - sim-cases
          - sim-dark
          - sim-steps
          - formation
          - mutants
          - weak-tests
          - porcupine
          - fuzz
          - fuzz-coverage
          - instructions
          - crash
          - crash-groups
          - chaos
          - chaos-groups
          - replace
          - witness
          - databases
          - upgrade
          - nomad-clients
          - console
          - monitoring
          - nginx
          - fjall
          - frameworks
          - image
          - kubernetes
          - s3
          - arm64
          - book
          - clone
          - package
          - protoc
          - minimal-versions
          - macos
          - windows
          - deny
          - advisories
          - peers
        # The image of the runner already has Chrome and Python.
        include:
          - { part: chaos, root: true }
          - { part: chaos-groups, root: true }
          - { part: arm64, packages: gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user }
          - { part: image, root: true, packages: buildah debian-archive-keyring debootstrap }
          - { part: instructions, packages: valgrind }
          - { part: kubernetes, root: true, conda: true }
          - { part: s3, root: true, conda: true }
          - { part: monitoring, packages: prometheus }
          - { part: nginx, packages: nginx-light }
          - { part: nomad-clients, go: true }
          - { part: porcupine, go: true }
          - { part: windows, packages: gcc-mingw-w64-x86-64-win32 wine wine64 }
          - { part: witness, go: true }
    runs-on: ubuntu-latest
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v5
        with:
          # Released commits are built from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - if: contains(fromJSON('["arm64", "macos", "windows"]'), matrix.part)
        run: rustup target add aarch64-apple-darwin aarch64-unknown-linux-gnu x86_64-pc-windows-gnu
      - if: matrix.go
        uses: actions/setup-go@v6
        with:
          go-version-file: tests/tools/chaos/nomad/go.mod
          cache: false
      - if: matrix.conda
        run: |
          conda create --yes --override-channels --channel conda-forge --prefix ~/mamba micromamba
          sudo ln --symbolic ~/mamba/bin/micromamba /usr/local/bin/
      - if: matrix.part == 'console'
        uses: actions/setup-node@v6
        with:
          node-version-file: tests/tools/console/package.json
      # The runner has Chrome under another name.
      - if: matrix.part == 'console'
        run: sudo ln --symbolic "$(command -v google-chrome)" /usr/local/bin/chromium
      - if: matrix.part == 'book'
        run: cargo install --locked --debug mdbook
      - if: matrix.packages
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends ${{ matrix.packages }}
      - if: ${{ !matrix.root }}
        run: cargo xtask nightly ${{ matrix.part }}
      # The chaos tests create namespaces and mount file systems.
      - if: matrix.root
        run: sudo --preserve-env env "HOME=$HOME" "PATH=$PATH" cargo xtask nightly ${{ matrix.part }}
