# Finds libtorch, for Millrace's build and for its installed CMake package.
#
# find_package(Torch) is not used: for a CUDA build of PyTorch, which PyPI's default wheel is, it
# fails without a CUDA toolkit, although torch_cpu and c10 link without one.

# millrace_find_torch(HINT...)
#
# Looks in MILLRACE_TORCH_ROOT if that is set; else in CMAKE_PREFIX_PATH (a stand-alone libtorch or
# torch.utils.cmake_prefix_path), then in the HINT folders. Sets MILLRACE_TORCH_DIR and
# MILLRACE_TORCH_VERSION (major.minor) and defines the target millrace::torch, if it finds one.
function(millrace_find_torch)
  if(MILLRACE_TORCH_ROOT)
    set(candidates "${MILLRACE_TORCH_ROOT}")
  else()
    cmake_path(CONVERT "$ENV{CMAKE_PREFIX_PATH}" TO_CMAKE_PATH_LIST from_environment)
    foreach(prefix IN LISTS CMAKE_PREFIX_PATH from_environment)
      list(APPEND candidates "${prefix}" "${prefix}/../..")
    endforeach()
    list(APPEND candidates ${ARGN})
  endif()
  foreach(candidate IN LISTS candidates)
    get_filename_component(root "${candidate}" ABSOLUTE)
    set(version_header "${root}/include/torch/headeronly/version.h")
    if(NOT EXISTS "${version_header}")
      set(version_header "${root}/include/torch/csrc/api/include/torch/version.h")
    endif()
    if(NOT EXISTS "${root}/lib/libtorch_cpu.so" OR NOT EXISTS "${version_header}")
      continue()
    endif()
    file(STRINGS "${version_header}" version REGEX "^#define TORCH_VERSION_M(AJ|IN)OR ")
    list(TRANSFORM version REPLACE ".* " "")
    list(JOIN version "." version)
    set(MILLRACE_TORCH_DIR "${root}" PARENT_SCOPE)
    set(MILLRACE_TORCH_VERSION "${version}" PARENT_SCOPE)
    # Upgrading PyTorch in place must configure the build again.
    set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS "${version_header}")
    if(NOT TARGET millrace::torch)
      add_library(millrace::torch INTERFACE IMPORTED)
      target_include_directories(millrace::torch INTERFACE
        "${root}/include" "${root}/include/torch/csrc/api/include")
      target_link_libraries(millrace::torch INTERFACE
        "${root}/lib/libtorch_cpu.so" "${root}/lib/libc10.so")
    endif()
    return()
  endforeach()
endfunction()
