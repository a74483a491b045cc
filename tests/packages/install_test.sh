#!/usr/bin/env bash
# Millrace installed in three ways outside the checkout: by CMake, from a wheel and from a git URL.
# Each trains in one process and in two, and a user's unchanged program builds against it.
set -euo pipefail
root=$PWD
build=$(dirname "$(dirname "$MILLRACE")")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export MILLRACE_CACHE=$work/cache

scripts/build_wheel.sh "$work/dist" --config-settings=build-dir="$build"
cd "$work"
cp "$root"/tests/released/af943dd/own_layer.{cc,toml} "$root/examples/fashion_mnist.toml" .
cat > CMakeLists.txt << 'END'
cmake_minimum_required(VERSION 3.22)
project(own CXX)
find_package(millrace REQUIRED)
add_executable(own_layer own_layer.cc)
target_link_libraries(own_layer PRIVATE millrace::millrace)
END

expect_two_processes() {  # RUN_DIR
  grep -q '"process": 1' "$1/trace.json"
}

try_installation() {  # NAME MILLRACE CMAKE_PREFIX
  "$2" train fashion_mnist.toml --set train.max_steps=20 --run-dir "$1-one"
  "$2" train fashion_mnist.toml --set train.max_steps=20 --run-dir "$1-two" -n 2 --processes 2
  expect_two_processes "$1-two"
  "$2" train own_layer.toml --set model.name=mlp --run-dir "$1-mpi" --processes 2 --backend mpi
  CUDA_VISIBLE_DEVICES='' "$2" train fashion_mnist.toml --set train.device=cuda 2> refusal || true
  grep -q 'no GPU is visible' refusal
  "$2" doctor > doctor
  grep -q '^backends.*nccl' doctor
  cmake -S . -B "$1-build" -DCMAKE_PREFIX_PATH="$3"
  cmake --build "$1-build"
  "$1-build/own_layer" train own_layer.toml --run-dir "$1-own" --processes 2
  expect_two_processes "$1-own"
}

try_python() {  # NAME
  try_installation "$1" env/bin/millrace "$(env/bin/python -c 'import millrace; print(millrace.cmake_prefix_path)')"
  env/bin/python - "$1" << 'END'
import sys, millrace
for processes in (None, 2):
    done = millrace.train("fashion_mnist.toml", processes=processes,
                          overrides={"train.max_steps": 20, "parallel.workers": 2},
                          run_dir=f"{sys.argv[1]}-python-{processes}")
    assert done["steps"] == 20, done
END
  expect_two_processes "$1-python-2"
}

cmake --install "$build" --prefix "$work/prefix" > /dev/null
if find prefix -path prefix/share/doc -prune -o \( -name '*.py' -o -name '_native*' \) -print | grep .; then
  echo "cmake --install installs parts of the Python package" >&2
  exit 1
fi
try_installation cmake prefix/bin/millrace "$work/prefix"

python3 -m zipfile -l dist/*.whl > contents
grep -q 'millrace.libs/libfmt' contents
if grep -E '/lib(torch|c10|mpi|gomp|nccl|cu)' contents; then
  echo "the wheel bundles libtorch, CUDA, NCCL or MPI" >&2
  exit 1
fi
python3 -m venv env
env/bin/pip install --quiet --no-compile dist/*.whl
ldd env/lib/python*/site-packages/millrace/bin/millrace-torch > libraries  # no pipe: ldd fails if grep ends first
grep -q "$work/env/.*libtorch_cpu" libraries
try_python wheel

# The last commit, built in pip's isolated environment.
env/bin/pip uninstall --quiet --yes millrace
env/bin/pip install --quiet "git+file://$root"
try_python git
