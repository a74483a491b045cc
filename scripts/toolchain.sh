# Current compilers and libraries from conda-forge, in build/toolchain. Sourced by bash in the repository root.

toolchain=$PWD/build/toolchain/current

# conda_environment NAME PACKAGE...: installs the packages into build/toolchain/NAME, unless they are there.
conda_environment() {
  local prefix=$PWD/build/toolchain/$1 installer
  shift
  if [[ -f $prefix/requested.txt && $(< "$prefix/requested.txt") == "$*" ]]; then
    return
  fi
  if ! installer=$(type -P micromamba || type -P mamba || type -P conda); then
    echo "This build takes its compiler from conda-forge. Install micromamba, mamba or conda." >&2
    return 1
  fi
  rm -rf "$prefix"
  "$installer" create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$@"
  echo "$*" > "$prefix/requested.txt"
}

# use_toolchain g++|clang++: makes CMake use this compiler, and the libraries of requirements/toolchain.txt.
use_toolchain() {
  local packages
  mapfile -t packages < <(grep -v '^#' requirements/toolchain.txt)
  conda_environment current "${packages[@]}"
  rm -f "$toolchain/include/iconv.h"  # libiconv's, which would hide glibc's
  conda_environment cmake cmake=4.4  # apart, because it needs an older OpenSSL
  export PATH=$toolchain/bin:$toolchain/../cmake/bin:$PATH CMAKE_PREFIX_PATH=$toolchain
  export CXX=$toolchain/bin/x86_64-conda-linux-gnu-$1 CXXFLAGS='' LDFLAGS=-Wl,-rpath-link,$toolchain/lib
}

# copy_licenses FOLDER PACKAGE...: gives the folder these packages' licenses, which conda leaves in its cache.
copy_licenses() {
  local package unpacked
  for package in "${@:2}"; do
    unpacked=$(python3 -c 'import json, sys; print(json.load(sys.stdin)["link"]["source"])' \
      < "$(echo "$toolchain/conda-meta/$package"-[0-9]*.json)")
    mkdir -p "$1"
    [[ -d $1/$package ]] || cp -r "$unpacked/info/licenses" "$1/$package"
  done
}

# After `use_toolchain g++`: links with the libstdc++ of GCC 8, which every manylinux_2_28 system has, and takes
# only the newer functions from the static library. A whole static copy would have streams, locales and
# exception state that differ from libtorch's.
link_oldest_libstdcxx() {
  conda_environment oldest libstdcxx-ng=8
  local folder=$PWD/build/toolchain/oldest
  # <iostream> refers to this function. The static library's would bring a second std::cout.
  "$CXX" -O2 -fPIC -x c++ -c -o "$folder/ios_init.o" - << 'END'
#include <ios>
static std::ios_base::Init streams __attribute__((init_priority(101)));
namespace std { __attribute__((visibility("hidden"))) void ios_base_library_init() {} }
END
  echo "INPUT(\"$folder/lib/libstdc++.so.6\" \"$folder/ios_init.o\" -l:libstdc++.a -lgcc)" > "$folder/libstdc++.so"
  LDFLAGS+=" -L$folder -Wl,--exclude-libs,libstdc++.a,--gc-sections,-Map,%"
}
