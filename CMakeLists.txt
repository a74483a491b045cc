# Millrace's build. The millrace_folder() lines are also the include table: each names every folder
# that its sources may include, beside base and core, and scripts/check_includes.sh holds them to it.
cmake_minimum_required(VERSION 3.22)
project(millrace VERSION 0.1.0 LANGUAGES CXX)

set(MILLRACE_TORCH AUTO CACHE STRING "Build the half that needs libtorch: AUTO (if found), ON, OFF")
set_property(CACHE MILLRACE_TORCH PROPERTY STRINGS AUTO ON OFF)
option(MILLRACE_TESTS "Build the tests" ON)
option(MILLRACE_BENCH "Build the micro-benchmarks (needs Google Benchmark)" OFF)
set(MILLRACE_SANITIZE "" CACHE STRING "What -fsanitize= gets, such as address,undefined or thread")
# On by default only for the compiler that the gate runs: another one knows other warnings, and a
# first build must not fail over those. One default for all means ./check reuses ./quickstart's objects.
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION MATCHES "^12\\.")
  set(werror_default ON)
else()
  set(werror_default OFF)
endif()
option(MILLRACE_WERROR "Treat compiler warnings as errors" ${werror_default})

list(APPEND CMAKE_MODULE_PATH "${PROJECT_SOURCE_DIR}/cmake")
include(GNUInstallDirs)
include(MillraceCompiler)
include(MillraceThirdParty)
include(MillracePrecompiled)
include(MillraceFolder)
include(MillraceTests)
include(EmbedAssets)

# The upper half: no libtorch.
millrace_folder(base THIRD_PARTY fmt::fmt nlohmann_json::nlohmann_json ZLIB::ZLIB Threads::Threads)
millrace_folder(core)
millrace_folder(transport)
millrace_folder(collective)
millrace_folder(schedule DEPS collective transport)
millrace_folder(rule DEPS collective)
# The loops of the codecs and of the rules' arithmetic, which GCC 12 leaves scalar at -O2.
if(CMAKE_BUILD_TYPE STREQUAL "Release")
  set_property(TARGET millrace_collective millrace_rule APPEND PROPERTY COMPILE_OPTIONS -O3)
  set_property(TARGET millrace_collective millrace_rule PROPERTY DISABLE_PRECOMPILE_HEADERS ON)
endif()
millrace_folder(sim DEPS schedule collective rule)
millrace_folder(planner DEPS schedule sim collective rule)
millrace_folder(replay DEPS schedule sim collective rule)
millrace_folder(report)
millrace_embed_assets(millrace_report "${PROJECT_SOURCE_DIR}/millrace/report/assets" assets
  page.html=kPageTemplate report.css=kPageStyle report.js=kPageScript timeline.js=kTimelineScript
  figure.html=kFigureTemplate figure.css=kFigurePageStyle figure.js=kFigureScript
  uPlot.iife.min.js=kPlotScript uPlot.min.css=kPlotStyle uPlot.LICENSE.txt=kPlotLicence)

# The lower half: libtorch.
millrace_folder(model TORCH)
millrace_folder(data TORCH DEPS model THIRD_PARTY PNG::PNG JPEG::JPEG)
millrace_folder(comm TORCH DEPS transport collective)
millrace_folder(exchange TORCH DEPS comm rule)
millrace_folder(runtime TORCH DEPS transport schedule comm exchange model data)
# A square root that may set errno is not vectorized.
set_source_files_properties(millrace/optim/internal/adam.cc millrace/optim/builtin/accum_adam.cc
  PROPERTIES COMPILE_OPTIONS -fno-math-errno SKIP_PRECOMPILE_HEADERS ON)
millrace_folder(profiler TORCH DEPS collective sim model data comm runtime)
millrace_folder(train TORCH DEPS transport collective schedule rule sim planner model data comm exchange profiler runtime)

include(MillracePrograms)
# With a precompiled <string>, GCC 12 sees copies out of bounds there where a string is only moved.
set_source_files_properties(millrace/launch/child.cc millrace/bench/compare.cc
  millrace/cli/torch/train.cc millrace/checkpoint/checkpoint.cc PROPERTIES SKIP_PRECOMPILE_HEADERS ON)

install(FILES README.md ARCHITECTURE.md CONTRIBUTING.md LICENSE
        DESTINATION ${CMAKE_INSTALL_DOCDIR} OPTIONAL)
install(DIRECTORY docs examples DESTINATION ${CMAKE_INSTALL_DOCDIR} OPTIONAL)
