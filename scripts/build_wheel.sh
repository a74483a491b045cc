#!/usr/bin/env bash
# Builds a manylinux_2_28 wheel for the PyTorch and Python of the active environment, on any x86-64 Linux. It
# bundles its libraries except libtorch, NCCL and MPI. Needs requirements/wheel.txt, and micromamba, mamba or conda.
#
# Usage: [PYTHONS="3.11 3.12"] build_wheel.sh [FOLDER [PIP_OPTION...]], default dist.
# PYTHONS gives a wheel for each of these versions. Only the extension module is compiled again.
set -euo pipefail
out=$(realpath -m "${1:-dist}")
cd "$(dirname "$0")/.."
source scripts/packages.sh
source scripts/toolchain.sh
plain=$(mktemp -d)
trap 'rm -rf "$plain"' EXIT

if ! python3 -c 'import auditwheel, scikit_build_core, torch' 2> /dev/null; then
  echo "First run: pip install torch -r requirements/wheel.txt" >&2
  exit 1
fi
torch=$(python3 -c 'from importlib.metadata import version; print(*version("torch").split(".")[:2], sep="")')
site_packages=$(python3 -c 'import sysconfig; print(sysconfig.get_path("platlib"))')
use_toolchain g++
link_oldest_libstdcxx
copy_licenses build/bundled cli11 eigen fmt libjpeg-turbo libpng metis nlohmann_json openssl tomlplusplus
export CMAKE_BUILD_PARALLEL_LEVEL=${CMAKE_BUILD_PARALLEL_LEVEL:-$(num_build_jobs)}

for version in ${PYTHONS:-active}; do
  python=python3
  if [[ $version != active ]]; then
    conda_environment "python-$version" "python=$version" pip
    python=$PWD/build/toolchain/python-$version/bin/python
  fi
  rm -f "build/wheel-$torch/CMakeCache.txt"  # it has the last Python and options; the objects stay
  # The build imports only pure Python from site-packages, and libtorch is the same for every Python.
  PYTHONPATH=$site_packages "$python" -m pip wheel --disable-pip-version-check --no-build-isolation --no-deps \
    --wheel-dir "$plain" --config-settings={build-dir="build/wheel-$torch",wheel.build-tag="$torch"} \
    --config-settings=wheel.license-files='LICENSE;build/bundled/**/LICENSE*' "${@:2}" .
done
AUDITWHEEL_LD_LIBRARY_PATH=$toolchain/lib auditwheel repair --plat manylinux_2_28_x86_64 --only-plat --wheel-dir "$out" \
  --exclude={'libtorch*.so','libc10*.so','libnccl.so*','libcudart.so*','libmpi*.so*'} "$plain"/*.whl
