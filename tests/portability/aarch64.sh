#!/usr/bin/env bash
# Cross-compiles libmillrace_core, which holds the kernels, for aarch64, and runs its unit tests under qemu.
set -euo pipefail
source scripts/packages.sh
install_packages g++-aarch64-linux-gnu qemu-user
libraries=$PWD/build/aarch64-libraries

# Unpacks Debian's arm64 packages, with package lists of their own, so that the system gains no architecture.
if [[ ! -e $libraries/complete ]]; then
  mkdir -p "$libraries/lists/partial"
  apt=(env -C "$libraries" apt-get -qq -oAPT::Architecture{,s}=arm64 "-oDir::State::Lists=$libraries/lists"
       "-oDir::Cache=$libraries" -oDir::State::status=/dev/null)
  logged_install "${apt[@]}" update
  logged_install "${apt[@]}" download '^lib(fmt|metis)([0-9]+|-dev)$' zlib1g{,-dev} libg{test,mock}-dev
  for package in "$libraries"/*.deb; do
    dpkg-deb --extract "$package" "$libraries"
  done
  touch "$libraries/complete"
fi

cmake -S . -B build/aarch64 -G Ninja -DMILLRACE_TORCH=OFF -DMILLRACE_TESTS=ON \
  -DCMAKE_SYSTEM_NAME=Linux -DCMAKE_SYSTEM_PROCESSOR=aarch64 -DCMAKE_CXX_COMPILER=aarch64-linux-gnu-g++ \
  -DCMAKE_CXX_FLAGS=-Wno-psabi "-DCMAKE_PREFIX_PATH=$libraries/usr" \
  "-DZLIB_LIBRARY=$(find "$libraries" -name libz.so.1)" \
  '-DCMAKE_CROSSCOMPILING_EMULATOR=qemu-aarch64;-cpu;neoverse-n1;-L;/usr/aarch64-linux-gnu'
cmake --build build/aarch64 -- -k 0

# The tuner compiles its generated kernels with the `c++` of the PATH.
mkdir -p build/aarch64/compiler
ln -sf "$(type -P aarch64-linux-gnu-g++)" build/aarch64/compiler/c++
left_out=(
  '^launch\..*_multiproc_test'  # start aarch64 programs without the emulator, as those labelled `cli` do
  '^kernels\.InstructionSets\.(EndAtAvx2|ArePortable)'  # do so too; they test a variable that is read only on x86-64
  'ACompilerThatIsMissing'  # under qemu, posix_spawn does not report that a program is missing
  '^methods\.Search\.(EachTries|TransferGuides)'  # need XGBoost
  'LargeFilesEndInReasonableTime|RunAsLoweredForAnyNumberOfSteps'  # emulation exceeds their time limits
)
PATH=$PWD/build/aarch64/compiler:$PATH ctest --test-dir build/aarch64 --parallel "$(nproc)" --no-tests=error \
  --output-on-failure -LE 'full|cli' -E "$(IFS='|'; echo "${left_out[*]}")"
