# Builds a manylinux wheel per Python version, installs it on a system without the build's libraries,
# and attaches the wheels of a version tag to a draft release.
#
# NOT YET RUN.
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
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13"]
    env:
      # PyTorch's own platform. The image tells auditwheel to reject a wheel that needs a newer glibc.
      BUILD_IMAGE: quay.io/pypa/manylinux_2_28_x86_64
      PYTHON: python${{ matrix.python }}
      TEST_IMAGE: python:${{ matrix.python }}-slim-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        if: github.ref_type == 'tag'
        run: grep -F "project(millrace VERSION ${GITHUB_REF_NAME#v} " CMakeLists.txt
      - name: Build
        run: |
          docker run --rm -e PYTHON -v "$PWD:/source" -w /source "$BUILD_IMAGE" bash -euc '
            source scripts/packages.sh
            dnf install -y epel-release
            dnf install -y openssl-devel zlib-devel libpng-devel libjpeg-turbo-devel metis-devel openmpi-devel
            # The versions of Debian 12; those of this system are too old.
            for library in fmtlib/fmt@9.1.0 nlohmann/json@v3.11.2 CLIUtils/CLI11@v2.1.2 marzer/tomlplusplus@v3.3.0; do
              git clone --depth 1 --branch "${library#*@}" "https://github.com/${library%@*}" "/tmp/$library"
              cmake -S "/tmp/$library" -B "/tmp/$library/build" -DCMAKE_BUILD_TYPE=Release \
                -DCMAKE_POLICY_VERSION_MINIMUM=3.5 -DCMAKE_POSITION_INDEPENDENT_CODE=ON -DFMT_TEST=OFF \
                -DJSON_BuildTests=OFF -DCLI11_BUILD_TESTS=OFF -DCLI11_BUILD_EXAMPLES=OFF
              cmake --build "/tmp/$library/build" --target install
            done
            "$PYTHON" -m venv /tmp/venv
            export PATH=/tmp/venv/bin:/usr/lib64/openmpi/bin:$PATH
            pip install --no-cache-dir -r requirements/build.txt -c requirements/check.txt auditwheel patchelf
            CMAKE_BUILD_PARALLEL_LEVEL=$(num_build_jobs) scripts/build_wheel.sh dist'
      - name: Install and train
        run: |
          docker run --rm -v "$PWD:/source:ro" -w /tmp "$TEST_IMAGE" bash -euc '
            pip install --no-cache-dir /source/dist/*manylinux*.whl
            python -c "from millrace import Trainer"
            millrace train /source/examples/fashion_mnist.toml --set data.name=synthetic --set train.max_steps=5'
      - uses: actions/upload-artifact@v6
        with:
          name: wheel-${{ matrix.python }}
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
