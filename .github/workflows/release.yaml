# Builds and signs the release of a tag, and attaches it to a draft. docs/internals/releases.md describes the setup.
name: Release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    # Debian 12, the oldest supported release, determines the glibc version that the packages need. The image includes rustup.
    container: rust:1-bookworm
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the C libraries and tools
        run: |
          apt-get update
          apt-get install -y pkg-config libseccomp-dev libjemalloc-dev dpkg-dev rpm checkpolicy semodule-utils jq xz-utils \
            gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user-static python3-venv
      - name: Install the linker for macOS
        run: |
          python3 -m venv /opt/zig
          /opt/zig/bin/pip install -r deploy/macos-requirements.txt
          echo /opt/zig/bin >>"$GITHUB_PATH"
      - name: Install the oldest supported Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --target aarch64-unknown-linux-gnu,aarch64-apple-darwin
          rustup default "$version"
      - name: Build the release
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          deploy/release --sign-later --tag "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: unsigned
          path: target/dist
          if-no-files-found: error
          retention-days: 7

  # The build cannot run the macOS program.
  macos:
    needs: build
    runs-on: macos-latest
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: unsigned
      - name: Start ctl
        run: |
          tar -xf bulkhead-ctl-*-macos-aarch64.tar.gz --strip-components 1
          bin/ctl --version

  # A separate job, so that the build scripts of third-party crates cannot read the key.
  publish:
    needs: [build, macos]
    runs-on: ubuntu-24.04
    environment: release
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: unsigned
          path: target/dist
      - name: Sign the release
        env:
          SIGNING_KEY: ${{ secrets.RELEASE_SIGNING_KEY }}
        run: |
          key=$(mktemp)
          trap 'rm "$key"' EXIT
          printf '%s\n' "${SIGNING_KEY:?set the secret RELEASE_SIGNING_KEY}" >"$key"
          deploy/sign target/dist "$key"
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk '$1 == "##" { section++; next } section == 1' CHANGELOG.md >target/notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file target/notes.md target/dist/*
