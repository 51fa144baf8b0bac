# Pushing a tag such as v0.1.0 drafts a GitHub release with the wheel, the source distribution and
# a container image for each architecture.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  check:
    uses: ./.github/workflows/ci.yml

  wheel:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Build
        run: |
          python -m pip install build
          python -m build
      - name: Check that the wheel matches the tag and works
        run: |
          python -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install "dist/gossipcache-${GITHUB_REF_NAME#v}-py3-none-any.whl"
          "$RUNNER_TEMP/venv/bin/gossipcache" demo
      - uses: actions/upload-artifact@v4
        with:
          name: wheel
          path: dist/

  image:
    runs-on: ${{ matrix.runner }}
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, arch: amd64 }
          - { runner: ubuntu-24.04-arm, arch: arm64 }
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build, test and save the image
        run: |
          image="gossipcache:${GITHUB_REF_NAME#v}"
          docker build --file deploy/container/Containerfile --tag "$image" .
          docker run --rm "$image" demo
          mkdir dist
          docker save "$image" | gzip > "dist/gossipcache-${GITHUB_REF_NAME#v}-image-$ARCH.tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.arch }}
          path: dist/

  publish:
    needs: [check, wheel, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          path: dist/
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --generate-notes
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
