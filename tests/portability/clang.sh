#!/usr/bin/env bash
# Builds all that is installed with a current Clang and current libraries. Then tests the kernels, and verifies two runs.
set -euo pipefail
source scripts/toolchain.sh
use_toolchain clang++
cmake -S . -B build/clang -G Ninja -DMILLRACE_{PYTHON,TESTS}=ON
cmake --build build/clang --target millrace_shipped millrace_kernels_test -- -k 0
build/clang/tests/millrace_kernels_test --gtest_brief=1

export MILLRACE_CACHE=$PWD/build/clang/cache
build/clang/bin/millrace verify examples/pipeline.toml --steps 2 --processes 2
build/clang/bin/millrace verify examples/fashion_mnist.toml --steps 2 --as-configured
PYTHONPATH=build/clang/lib python -c 'import _native'
