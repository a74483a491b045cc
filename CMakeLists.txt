# Millrace's build. The millrace_folder() lines are also the include table: each names every folder
# that its sources may include, besides base and core, by the last part of its path. LAYERS orders its
# subfolders: each may include only those before it. So may each of MILLRACE_GROUPS, the folders at the
# top of millrace/. scripts/check_includes.sh enforces all three.
cmake_minimum_required(VERSION 4.4)
project(millrace VERSION 0.4.0 LANGUAGES CXX)

set(MILLRACE_TORCH ON CACHE STRING "Build the library that needs libtorch: ON, OFF, AUTO (if found)")
set_property(CACHE MILLRACE_TORCH PROPERTY STRINGS AUTO ON OFF)
option(MILLRACE_CUDA "Require CUDA and NCCL, and load CUDA at start-up instead of on demand" OFF)
option(MILLRACE_PYTHON "Build the Python extension module" OFF)
option(MILLRACE_TOOLS "Build the data readers, verify and bench of millrace/tools" ON)
include(CMakeDependentOption)
cmake_dependent_option(MILLRACE_METHODS "Build the methods of millrace/methods" ON MILLRACE_TOOLS OFF)
option(MILLRACE_TESTS "Build the tests" OFF)
option(MILLRACE_BENCH "Build the micro-benchmarks (needs Google Benchmark)" OFF)
option(MILLRACE_UNITY "Compile sources in batches" ON)
# On by default only for the compiler that ./check uses: a first build must not fail on the warnings of
# another one.
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION MATCHES "^16\\.")
  set(werror_default ON)
endif()
option(MILLRACE_WERROR "Treat compiler warnings as errors" ${werror_default})
set(MILLRACE_SANITIZE "" CACHE STRING "Value of -fsanitize=, such as address,undefined or thread")
set(MILLRACE_FUZZ_LIBRARIES "" CACHE PATH "Build only the fuzzer, on the libraries in this folder")

list(APPEND CMAKE_MODULE_PATH "${PROJECT_SOURCE_DIR}/cmake")
include(MillraceCompiler)
include(MillraceThirdParty)
include(MillracePrecompiled)
include(MillraceUnity)
include(MillraceMethods)
if(MILLRACE_FUZZ_LIBRARIES)
  include(MillraceFuzz)
  return()
endif()
include(MillraceOptional)
include(MillraceFolder)
include(MillraceTests)
include(EmbedAssets)

set(MILLRACE_GROUPS base core planning model data comm runtime hosts api cli tools methods)

# libmillrace_core: everything that needs no libtorch.
millrace_folder(base)
millrace_folder(core)
millrace_folder(model/kernels)
millrace_folder(tools/table)
millrace_folder(comm/transport)
millrace_folder(planning/collective VECTORIZE)
millrace_folder(planning/schedule)
millrace_folder(planning/rule VECTORIZE)
millrace_folder(planning/sim DEPS schedule collective rule)
millrace_folder(planning/planner DEPS collective schedule sim rule)
millrace_methods_without_torch()  # before the folders at -Og: the linker keeps the first copy of an inline function
millrace_folder(core/report SETUP)
millrace_folder(planning/config SETUP DEPS collective schedule rule planner)
millrace_folder(comm/launch SETUP DEPS config)
millrace_embed_assets(millrace_folder_report "${PROJECT_SOURCE_DIR}/millrace/core/report/assets" assets
  page.html=kPageTemplate report.css=kPageStyle report.js=kPageScript timeline.js=kTimelineScript
  figure.html=kFigureTemplate figure.css=kFigurePageStyle figure.js=kFigureScript
  uPlot.iife.min.js=kPlotScript uPlot.min.css=kPlotStyle uPlot.LICENSE.txt=kPlotLicence)

# libmillrace: the runtime, on libtorch.
millrace_folder(model/device TORCH)
millrace_folder(model TORCH HOT DEPS device kernels LAYERS ir ops passes exec convert transforms layers)
millrace_folder(data TORCH HOT DEPS model)
millrace_folder(tools/readers TORCH VECTORIZE DEPS table model data)
millrace_folder(model/optim TORCH VECTORIZE DEPS device model)
millrace_folder(comm TORCH HOT DEPS device transport collective)
millrace_folder(comm/exchange TORCH HOT DEPS device transport comm rule)
millrace_folder(runtime TORCH HOT DEPS device transport collective schedule rule comm exchange model data optim LAYERS stage worker)
millrace_methods_with_torch()
millrace_folder(runtime/profiler TORCH DEPS device collective sim model data optim comm runtime)
millrace_folder(runtime/checkpoint TORCH DEPS device model data optim)
millrace_folder(runtime/train TORCH DEPS device kernels collective schedule rule sim planner config launch model data optim comm exchange runtime profiler checkpoint)
millrace_folder(runtime/call TORCH DEPS collective schedule model comm runtime profiler train exchange transport)
millrace_folder(hosts/remote TORCH DEPS transport schedule planner config model comm runtime profiler train call)
millrace_folder(hosts/supervisor TORCH DEPS launch report comm train remote)
millrace_folder(tools/verify TORCH DEPS device collective schedule rule model data optim comm runtime profiler checkpoint train)
millrace_folder(tools/bench TORCH DEPS kernels collective schedule rule planner report config launch model optim comm exchange runtime profiler train)
millrace_folder(api TORCH DEPS device schedule report config launch model data optim comm checkpoint train)

include(MillracePrograms)
include(MillraceAsanLibrary)
include(MillraceInstall)
