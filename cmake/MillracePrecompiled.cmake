# millrace_precompiled(TARGET [TORCH] [TESTS] [HOT] [VECTORIZE] [SETUP])
#
# Gives the target a precompiled header of third-party headers. None of Millrace's own is among them,
# so an edit rebuilds no more than it would without. Sources still include what they use.
# -DCMAKE_DISABLE_PRECOMPILE_HEADERS=ON turns this off.
#
# Also sets the optimization level, with one header per level: GCC silently accepts a header that was
# compiled at another level, and may crash on it.
function(millrace_precompiled target)
  cmake_parse_arguments(PARSE_ARGV 1 arg "TORCH;TESTS;HOT;VECTORIZE;SETUP" "" "")
  set(holder millrace_headers)
  set(headers <algorithm> <chrono> <cmath> <filesystem> <functional> <map> <memory> <numeric>
              <optional> <ranges> <set> <span> <string> <thread> <vector> <fmt/format.h> <fmt/ranges.h>)
  set(libraries millrace_common)
  set(options)
  if(arg_TORCH)
    string(APPEND holder _torch)
    list(APPEND headers <fstream> <future> <ATen/Parallel.h> <ATen/core/Tensor.h>
                        <ATen/core/dispatch/Dispatcher.h> <ATen/ops/empty.h> <ATen/ops/zeros.h>)
    set(libraries millrace_torch)
  endif()
  if(arg_TESTS)
    string(APPEND holder _tests)
    list(APPEND headers <gmock/gmock.h> <gtest/gtest.h>)
    list(APPEND libraries GTest::gmock)
    set(options -O0)  # optimizing assertions takes far longer than running them
  elseif(arg_VECTORIZE)
    string(APPEND holder _vectorized)
    set(options $<$<CONFIG:Release>:-O3>)  # GCC leaves many loops scalar at -O2
  elseif(arg_HOT)
    string(APPEND holder _hot)
  elseif(arg_TORCH)
    # Such code only sets up work. -Og inlines little, and takes a quarter less time than -O1.
    set(options $<$<CONFIG:Release>:-Og>)
  elseif(arg_SETUP)
    string(APPEND holder _setup)
    set(options $<$<CONFIG:Release>:-Og>)
  endif()
  if(arg_TORCH AND (arg_HOT OR arg_VECTORIZE))
    # GCC takes the address of a c10::SmallVector's own buffer for a read of it.
    list(APPEND options $<$<CXX_COMPILER_ID:GNU>:-Wno-maybe-uninitialized>)
  endif()
  if(NOT TARGET ${holder})
    set(empty "${PROJECT_BINARY_DIR}/generated/empty.cc")
    file(CONFIGURE OUTPUT "${empty}" CONTENT "")
    add_library(${holder} OBJECT "${empty}")
    target_link_libraries(${holder} PRIVATE ${libraries})
    target_compile_options(${holder} PRIVATE ${options})
    target_precompile_headers(${holder} PRIVATE ${headers})
  endif()
  target_link_libraries(${target} PRIVATE ${libraries})
  target_compile_options(${target} PRIVATE ${options})
  target_precompile_headers(${target} REUSE_FROM ${holder})
endfunction()
