# Builds a manylinux wheel per version of PyTorch and Python, installs it on a system without the build's libraries,
# and attaches the wheels of a version tag to a draft release.
#
# NOT YET RUN. `./check --full wheel older-torch` runs the same build script.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        torch: ["2.15", "2.16"]
    env:
      PYTHONS: 3.11 3.12 3.13 3.14
      TORCH: ${{ matrix.torch }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        if: github.ref_type == 'tag'
        run: grep -F "project(millrace VERSION ${GITHUB_REF_NAME#v} " CMakeLists.txt
      - uses: mamba-org/setup-micromamba@v2
      - name: Build
        run: |
          python3 -m venv .venv
          source .venv/bin/activate
          pip install --no-cache-dir "torch==$TORCH.*" -r requirements/wheel.txt
          scripts/build_wheel.sh dist
          rm -rf .venv build  # the next step needs their disk space
      - name: Install and train
        run: |
          for python in $PYTHONS; do
            docker run --rm -v "$PWD:/source:ro" -w /tmp -e "TAG=cp${python/./}" "python:$python-slim-bookworm" bash -euc '
              pip install --no-cache-dir /source/dist/*-"$TAG"-*.whl
              python -c "from millrace import Trainer"
              millrace train /source/examples/fashion_mnist.toml --set data.name=synthetic --set train.max_steps=5'
          done
      - uses: actions/upload-artifact@v6
        with:
          name: wheels-${{ matrix.torch }}
          path: dist/*manylinux*.whl
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: wheel
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: dist
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" dist/*.whl --draft --verify-tag --repo "$GITHUB_REPOSITORY"
        env:
          GH_TOKEN: ${{ github.token }}
