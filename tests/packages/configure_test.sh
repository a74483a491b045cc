#!/usr/bin/env bash
# What the build requires, and what it can do without.
set -euo pipefail
root=$PWD
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# An optional library that stops compiling is left out of the installation.
cat > CMakeLists.txt << END
cmake_minimum_required(VERSION 4.4)
project(optional CXX)
include("$root/cmake/MillraceOptional.cmake")
add_library(extra SHARED extra.cc)
millrace_tolerate_failure(extra)
install(TARGETS extra LIBRARY DESTINATION lib OPTIONAL)
END
install_with() {  # SOURCE PREFIX
  echo "$1" > extra.cc
  cmake -S . -B optional -G Ninja
  cmake --build optional
  cmake --install optional --prefix "$work/$2"
}
install_with 'int extra;' sound
install_with '#error' broken
test -e sound/lib/libextra.so
test ! -e broken/lib/libextra.so

tolerated_steps() {  # OPTION...
  cmake -S "$root" -B millrace -G Ninja "$@" >&2 &&
    ninja -C millrace -t commands millrace_nccl | grep -c optional_step.sh
}
test "$(tolerated_steps)" = 2
test "$(tolerated_steps -DMILLRACE_CUDA=ON)" = 0
test "$(tolerated_steps -DMILLRACE_CUDA=OFF -DMILLRACE_TESTS=ON)" = 0

mkdir -p old/lib old/include/torch/headeronly
touch old/lib/libtorch_cpu.so
for minor in 14 99; do
  printf '#define TORCH_VERSION_%s\n' 'MAJOR 2' "MINOR $minor" > old/include/torch/headeronly/version.h
  cmake -S "$root" -B millrace -DMILLRACE_TORCH_ROOT="$work/old" 2> refusal && exit 1
  grep -q "needs libtorch 2.15 or 2.16 (found: '2.$minor').*planning commands only" refusal
done
