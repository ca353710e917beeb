name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/ci

  long:
    if: github.event_name == 'schedule' || github.ref_type == 'tag'
    strategy:
      fail-fast: false
      matrix:
        part: [seeds, releases, partitions, damage, kubernetes, compose, dotnet, python, links]
    # GitHub's runners lack cgroup v1, so the kubelet's test is left out unless this variable names another runner.
    runs-on: ${{ matrix.part == 'kubernetes' && vars.KUBELET_RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # The tests of an upgrade build earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/ci
        with:
          part: ${{ matrix.part }}

  wheels:
    if: github.ref_type == 'tag'
    strategy:
      matrix:
        # A wheel needs the C library that it was linked with, or a newer one.
        runner: [ubuntu-22.04, ubuntu-22.04-arm, macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - name: Build the wheel, and import it
        env:
          CARGO_TARGET_DIR: target
        run: |
          cargo xtask wheel
          pip install target/wheels/*.whl
          python -c 'import understudy'
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-${{ matrix.runner }}
          path: target/wheels

  release:
    if: github.ref_type == 'tag'
    needs: [test, long, wheels]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # The binary needs the C library that it was linked with, or a newer one. The image is built by a Docker in the container.
      - name: Build the tarball, the package and the image in Debian 12
        run: |
          docker run --rm --init --privileged --cgroupns host --volume /var/lib/docker --volume "$PWD:/src" --workdir /src \
            --env CARGO_TARGET_DIR=target --env GITHUB_REF_NAME \
            rust:1.95-bookworm sh -c 'git config --global safe.directory /src && cargo xtask dist --tag "$GITHUB_REF_NAME"'
      - uses: actions/download-artifact@v4
        with:
          pattern: wheel-*
          merge-multiple: true
          path: wheels
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file CHANGELOG.md target/dist/* wheels/*
