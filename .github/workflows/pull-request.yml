# Checks every pull request and the main branch. The release workflow calls this too.
# New advisories are also looked for once a week.
name: pull-request

on:
  workflow_call:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: '17 4 * * 1'

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests need io_uring, loop devices and namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --volume /dev:/dev
    env:
      ASHLAR_CACHE: /var/cache/ashlar
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: ${{ env.ASHLAR_CACHE }}
          key: tools-${{ hashFiles('Cargo.lock', 'ops/scripts/*') }}
          restore-keys: tools-
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # The checkout belongs to another user than the container's, and the source checks list its files.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - run: .ci/run

  # Not part of `make lint`, because it downloads the RustSec database.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make advisories
