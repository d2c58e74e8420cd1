# Runs the tests, and then `make dist` for each architecture. For a tag, also pushes the image and drafts a release with
# the architectures that were built. See docs/how-to/release.md.
name: release

on:
  push:
    tags: ['v*']
  workflow_dispatch:
    inputs:
      registry:
        description: Registry and namespace of the image, such as registry.example/storage

permissions:
  contents: read

defaults:
  run:
    shell: bash

env:
  REGISTRY: ${{ inputs.registry || vars.REGISTRY || format('ghcr.io/{0}', github.repository_owner) }}

jobs:
  test:
    uses: ./.github/workflows/pull-request.yml

  dist:
    needs: test
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The binaries must not need newer libraries than Debian 12 has. buildah needs the privileges.
    container:
      image: rust:1.100-bookworm
      options: --privileged
    env:
      BUILDAH_ISOLATION: chroot
      STORAGE_DRIVER: vfs
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      # `make dist` downloads Helm and Syft only on x86-64.
      - if: runner.arch != 'X64'
        uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - if: runner.arch != 'X64'
        run: |
          go install helm.sh/helm/v4/cmd/helm@v4.2.0
          go install github.com/anchore/syft/cmd/syft@v1.44.0
        env:
          GOBIN: /usr/local/bin
      - run: make dist REGISTRY="${REGISTRY,,}" DIST=target/upload
      - uses: actions/upload-artifact@v6
        with:
          name: dist-${{ runner.arch }}
          path: target/upload
          if-no-files-found: error

  publish:
    # Without a status function, the failure of one architecture would skip this job.
    if: ${{ !cancelled() && github.ref_type == 'tag' && needs.test.result == 'success' }}
    needs: [test, dist]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          path: target/download
      - run: buildah login --username "$USERNAME" --password-stdin "${REGISTRY%%/*}" <<< "$PASSWORD"
        env:
          USERNAME: ${{ vars.REGISTRY_USERNAME || github.actor }}
          # The workflow's token must not be sent to another registry.
          PASSWORD: ${{ startsWith(env.REGISTRY, 'ghcr.io/') && github.token || secrets.REGISTRY_PASSWORD }}
      # A single artifact is unpacked without a directory of its own.
      - name: Push the image
        run: |
          mapfile -t directories < <(find target/download -name SHA256SUMS -printf '%h\n')
          ops/scripts/publish target/publish "${directories[@]}"
      # After a failed architecture has been run again, the draft exists.
      - name: Draft the release
        run: |
          gh release view "$GITHUB_REF_NAME" > /dev/null ||
            gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes 'See CHANGELOG.md.'
          gh release upload "$GITHUB_REF_NAME" --clobber target/publish/*
        env:
          GH_TOKEN: ${{ github.token }}
