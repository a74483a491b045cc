#!/usr/bin/env bash
# Builds a wheel for the PyTorch of the active environment, and bundles its libraries except libtorch,
# NCCL and MPI. Needs requirements/check.txt. Usage: build_wheel.sh [FOLDER [PIP_OPTION...]], default dist.
set -euo pipefail
out=$(realpath -m "${1:-dist}")
cd "$(dirname "$0")/.."
plain=$(mktemp -d)
trap 'rm -rf "$plain"' EXIT

pip wheel --disable-pip-version-check --no-build-isolation --no-deps --wheel-dir "$plain" "${@:2}" .
auditwheel repair --wheel-dir "$out" --exclude 'libtorch*.so' --exclude 'libc10*.so' \
  --exclude 'libnccl.so*' --exclude 'libcudart.so*' --exclude 'libmpi*.so*' "$plain"/*.whl
