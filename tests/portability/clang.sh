#!/usr/bin/env bash
# Builds all that is installed with a current Clang and current libraries, and verifies two runs against the reference.
set -euo pipefail
source scripts/toolchain.sh
use_toolchain clang++
cmake -S . -B build/clang -G Ninja -DMILLRACE_PYTHON=ON
cmake --build build/clang --target millrace_shipped -- -k 0
test -e build/clang/lib/libmillrace_nccl.so  # the build tolerates its failure

export MILLRACE_CACHE=$PWD/build/clang/cache
build/clang/bin/millrace verify examples/pipeline.toml --steps 2 --processes 2
build/clang/bin/millrace verify examples/fashion_mnist.toml --steps 2 --as-configured
PYTHONPATH=build/clang/lib python -c 'import _native'
