# millrace_precompiled(TARGET [TORCH] [TESTS])
#
# Reading other people's headers is half of what most sources take to compile, so it is done once for
# each of four kinds of target. None of our own headers is among them: an edit rebuilds no more than
# it would without. Sources still include what they use, which clang-tidy, reading them bare, checks.
# -DCMAKE_DISABLE_PRECOMPILE_HEADERS=ON does without. Also sets the kind's optimization level: GCC takes a
# header that was compiled at another without a word, and may crash on it.
function(millrace_precompiled target)
  cmake_parse_arguments(PARSE_ARGV 1 arg "TORCH;TESTS" "" "")
  set(holder millrace_headers)
  set(headers <algorithm> <chrono> <cmath> <functional> <map> <memory> <numeric> <optional> <set>
              <string> <vector> <fmt/format.h>)
  set(libraries fmt::fmt Threads::Threads)
  set(options)
  if(arg_TORCH)
    string(APPEND holder _torch)
    list(APPEND headers <ATen/core/Tensor.h>)
    list(APPEND libraries millrace_torch)
    # The loops over tensors live here; GCC 12 leaves most of them scalar at -O2.
    set(options $<$<CONFIG:Release>:-O3>)
  endif()
  if(arg_TESTS)
    string(APPEND holder _tests)
    list(APPEND headers <filesystem> <thread> <gmock/gmock.h> <gtest/gtest.h>)
    list(APPEND libraries GTest::gmock)
    set(options -Og)  # optimizing assertions takes far longer than running them
  endif()
  if(NOT TARGET ${holder})
    set(empty "${PROJECT_BINARY_DIR}/generated/empty.cc")
    file(CONFIGURE OUTPUT "${empty}" CONTENT "")
    add_library(${holder} OBJECT "${empty}")
    target_link_libraries(${holder} PRIVATE ${libraries})
    target_compile_options(${holder} PRIVATE ${options})
    target_precompile_headers(${holder} PRIVATE ${headers})
  endif()
  target_compile_options(${target} PRIVATE ${options})
  target_precompile_headers(${target} REUSE_FROM ${holder})
endfunction()
