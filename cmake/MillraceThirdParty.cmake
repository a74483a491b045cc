# The libraries that Millrace depends on. Sets MILLRACE_HAVE_TORCH, and defines the targets
# millrace_common (what every source needs) and millrace_torch (libtorch as well).

find_package(Threads REQUIRED)
find_package(ZLIB REQUIRED)
find_package(fmt REQUIRED)
find_package(nlohmann_json 3.10 REQUIRED)
find_package(CLI11 REQUIRED)
find_package(Eigen3 REQUIRED NO_MODULE)
# toml++ is used header-only, by the one source that defines TOML_HEADER_ONLY=1: its CMake target
# would force the shared library on everybody.
find_path(TOMLPLUSPLUS_INCLUDE_DIR toml++/toml.h REQUIRED)
find_path(FMT_INCLUDE_DIR fmt/format.h REQUIRED HINTS "${fmt_DIR}/../../../include" NO_CMAKE_PATH)
mark_as_advanced(TOMLPLUSPLUS_INCLUDE_DIR FMT_INCLUDE_DIR)

# libtorch's include folder holds another version of fmt, which would hide the one that is linked.
# This folder, with a link to ours, comes first.
set(first_includes "${PROJECT_BINARY_DIR}/generated/include")
file(MAKE_DIRECTORY "${first_includes}")
file(CREATE_LINK "${FMT_INCLUDE_DIR}/fmt" "${first_includes}/fmt" SYMBOLIC)

add_library(millrace_common INTERFACE)
target_include_directories(millrace_common INTERFACE "${PROJECT_SOURCE_DIR}")
target_include_directories(millrace_common SYSTEM INTERFACE "${first_includes}")
target_compile_definitions(millrace_common INTERFACE MILLRACE_VERSION="${PROJECT_VERSION}")
target_link_libraries(millrace_common INTERFACE fmt::fmt Threads::Threads)

set(MILLRACE_HAVE_TORCH OFF)
if(NOT MILLRACE_TORCH)
  return()
endif()

if(NOT Python_EXECUTABLE AND EXISTS "${PROJECT_SOURCE_DIR}/.venv/bin/python" AND NOT DEFINED ENV{VIRTUAL_ENV})
  set(Python_EXECUTABLE "${PROJECT_SOURCE_DIR}/.venv/bin/python")
endif()
# CMake does not wrap a message that starts with a space.
set(supported_versions "${PROJECT_SOURCE_DIR}/python/supported_versions.py")
if(MILLRACE_PYTHON)
  find_package(Python REQUIRED COMPONENTS Interpreter)
  execute_process(COMMAND "${Python_EXECUTABLE}" -I "${supported_versions}"
                  RESULT_VARIABLE refused ERROR_VARIABLE reason ERROR_STRIP_TRAILING_WHITESPACE)
  if(refused)
    message(FATAL_ERROR " ${reason}")
  endif()
  find_package(Python REQUIRED COMPONENTS Interpreter Development.Module)
else()
  find_package(Python QUIET COMPONENTS Interpreter)
endif()
if(Python_FOUND)
  execute_process(
    COMMAND "${Python_EXECUTABLE}" -c
            "import importlib.util as u; print(u.find_spec('torch').submodule_search_locations[0])"
    OUTPUT_VARIABLE torch_of_python OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET)
endif()
if(MILLRACE_PYTHON AND torch_of_python)
  set(MILLRACE_TORCH_ROOT "${torch_of_python}")  # one process cannot load two
endif()
include(MillraceTorch)
millrace_find_torch(${torch_of_python})
file(STRINGS "${supported_versions}" torches REGEX "^TORCHES = ")
string(REGEX MATCHALL "[0-9]+\\.[0-9]+" torches "${torches}")
if(NOT MILLRACE_TORCH_DIR OR NOT MILLRACE_TORCH_VERSION IN_LIST torches)
  list(JOIN torches " or " needed)
  list(GET torches -1 newest)
  if(MILLRACE_TORCH STREQUAL "AUTO")
    message(STATUS "Millrace: no libtorch ${needed}; building the planning commands only")
    return()
  endif()
  message(FATAL_ERROR
    " Millrace needs libtorch ${needed} (found: '${MILLRACE_TORCH_VERSION}'). Run "
    "`pip install 'torch==${newest}.*'`, or add a stand-alone libtorch to CMAKE_PREFIX_PATH. "
    "-DMILLRACE_TORCH=OFF builds the planning commands only.")
endif()
set(MILLRACE_HAVE_TORCH ON)
message(STATUS "Millrace: libtorch ${MILLRACE_TORCH_VERSION} in ${MILLRACE_TORCH_DIR}")

add_library(millrace_torch INTERFACE)
target_link_libraries(millrace_torch INTERFACE millrace_common millrace::torch)
# See comm/c10d/gloo_declarations/README.md.
target_include_directories(millrace_torch SYSTEM INTERFACE
  "${PROJECT_SOURCE_DIR}/millrace/comm/c10d/gloo_declarations")
target_compile_definitions(millrace_torch INTERFACE USE_C10D_GLOO USE_DISTRIBUTED)

find_package(OpenSSL REQUIRED COMPONENTS Crypto SSL)
find_package(PNG REQUIRED)
find_package(JPEG REQUIRED)
set(MPI_CXX_SKIP_MPICXX ON)
find_package(MPI QUIET COMPONENTS CXX)
if(MPI_CXX_FOUND)
  # Options such as -pthread would make Clang reject the precompiled header.
  set_property(TARGET MPI::MPI_CXX PROPERTY INTERFACE_COMPILE_OPTIONS)
endif()

# Defines millrace_cuda for a CUDA build of PyTorch, if CUDA's and NCCL's headers are there. PyPI's
# PyTorch installs them beside itself, except CUDA's crt/, which Triton has.
file(GLOB nvidia_includes "${MILLRACE_TORCH_DIR}/../nvidia/*/include")
if(MILLRACE_CUDA)
  find_package(CUDAToolkit QUIET)
  set(cuda_required REQUIRED)
endif()
find_path(CUDA_INCLUDE_DIR crt/host_defines.h ${cuda_required}
          HINTS ${nvidia_includes} "${MILLRACE_TORCH_DIR}/../triton/backends/nvidia/include"
                ${CUDAToolkit_INCLUDE_DIRS}
          PATHS /usr/local/cuda/include)
find_path(NCCL_INCLUDE_DIR nccl.h ${cuda_required} HINTS ${nvidia_includes} ${CUDAToolkit_INCLUDE_DIRS})
find_path(CCCL_INCLUDE_DIR nv/target ${cuda_required} HINTS ${nvidia_includes} ${CUDA_INCLUDE_DIR} PATH_SUFFIXES cccl)
if(CUDA_INCLUDE_DIR AND NCCL_INCLUDE_DIR AND CCCL_INCLUDE_DIR AND EXISTS "${MILLRACE_TORCH_DIR}/lib/libc10_cuda.so")
  add_library(millrace_cuda INTERFACE)
  set(cuda_includes ${CUDA_INCLUDE_DIR} ${NCCL_INCLUDE_DIR} ${CCCL_INCLUDE_DIR} ${nvidia_includes})
  target_include_directories(millrace_cuda SYSTEM INTERFACE ${cuda_includes})
  # libtorch_cuda registers its kernels when it is loaded, and brings PyTorch's own NCCL.
  target_link_libraries(millrace_cuda INTERFACE
    "-Wl,--push-state,--no-as-needed,${MILLRACE_TORCH_DIR}/lib/libtorch_cuda.so,--pop-state"
    "${MILLRACE_TORCH_DIR}/lib/libc10_cuda.so")
elseif(MILLRACE_CUDA)
  message(FATAL_ERROR "MILLRACE_CUDA needs a CUDA build of PyTorch, and ${MILLRACE_TORCH_DIR} is none.")
else()
  message(STATUS "Millrace: no CUDA build of PyTorch with headers; leaving out the NCCL backend")
endif()
