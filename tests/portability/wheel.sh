#!/usr/bin/env bash
# Builds the wheels for the active PyTorch. Each is installed with only pip into a new environment outside the
# checkout, and runs the README's example and the tests of what depends on the interpreter.
# PYTHONS limits the versions.
set -euo pipefail
source scripts/toolchain.sh
source tests/packages/installation.sh
export PYTHONS=${PYTHONS:-3.11 3.12 3.13 3.14}
"$root/scripts/build_wheel.sh" dist

for version in $PYTHONS; do
  wheel=$(echo dist/*-"cp${version/./}"-manylinux_2_28_x86_64.whl)
  rm -rf env
  "$toolchain/../python-$version/bin/python" -m venv env
  env/bin/pip install --quiet --no-compile "$wheel"
  try_readme
  env/bin/pip install --quiet --no-compile --constraint "$root/requirements/tests.txt" pytest pytest-timeout
  env/bin/python -I -m pytest "$root"/tests/python/test_{interpreter,changed_code}.py
done

# The libraries are the same in all wheels, so the rest looks at the last one.
packages=$work/env/lib/python$version/site-packages
ls "$packages/millrace.libs" > bundled
grep -q libfmt bundled
ls "$packages"/millrace-*.dist-info/licenses/{,build/bundled/fmt/}LICENSE
if grep -E '^lib(torch|c10|mpi|gomp|nccl|cu|stdc|gcc)' bundled; then
  echo "the wheel bundles libtorch, CUDA, NCCL, MPI or the C++ runtime" >&2
  exit 1
fi
binaries=("$packages"/millrace/{bin/*,lib/*.so,*.so} "$packages"/millrace.libs/*)
if readelf --dynamic "${binaries[@]}" | grep -E 'R(UN)?PATH.*[[:]/'; then
  echo "the wheel searches folders of the machine that built it" >&2
  exit 1
fi
# See link_oldest_libstdcxx.
if grep -E '^\S*libstdc\+\+\.a\((globals_io|locale_init|eh_globals|system_error)\.o\)' "$root"/build/wheel-*/{bin,lib}/*.map; then
  echo "the wheel has a second copy of libstdc++'s global state" >&2
  exit 1
fi
ldd "$packages/millrace/bin/millrace-torch" > libraries  # no pipe: ldd fails if grep ends first
grep -q "$work/env/.*libtorch_cpu" libraries
try_python wheel

# With the loader and libraries of glibc 2.28, and the libstdc++ of GCC 8.
old=$toolchain/x86_64-conda-linux-gnu/sysroot/lib64
LD_BIND_NOW=1 "$old/ld-linux-x86-64.so.2" --library-path "$old:$toolchain/../oldest/lib:$toolchain/lib" \
  "$packages/millrace/bin/millrace-torch" train fashion_mnist.toml --set train.max_steps=20 --run-dir oldest
