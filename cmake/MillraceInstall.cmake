# What `cmake --install` and the wheel install: bin/, lib/, the public headers and the CMake package.
# The wheel has the same tree inside the Python package's folder, plus the component `python`.

set(targets millrace millrace_core)
set(rpath "$ORIGIN/../lib")
if(MILLRACE_HAVE_TORCH)
  list(APPEND targets millrace-torch millrace_library)
  if(TARGET millrace_mpi)
    list(APPEND targets millrace_mpi)
  endif()
  # In site-packages, PyTorch is the next folder; elsewhere it is where the build found it.
  list(APPEND rpath "$ORIGIN/../../torch/lib" "${MILLRACE_TORCH_DIR}/lib")
endif()
set_property(TARGET ${targets} PROPERTY INSTALL_RPATH ${rpath})
install(TARGETS ${targets} RUNTIME DESTINATION bin COMPONENT runtime LIBRARY DESTINATION lib COMPONENT runtime)
if(TARGET millrace_nccl)
  set_property(TARGET millrace_nccl PROPERTY INSTALL_RPATH ${rpath})
  install(TARGETS millrace_nccl LIBRARY DESTINATION lib COMPONENT runtime OPTIONAL)
endif()

install(FILES README.md ARCHITECTURE.md CONTRIBUTING.md LICENSE DESTINATION share/doc/millrace COMPONENT docs)
install(DIRECTORY docs examples DESTINATION share/doc/millrace COMPONENT docs)
if(NOT MILLRACE_HAVE_TORCH)
  return()
endif()

set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS cmake/public_headers.txt)
file(STRINGS cmake/public_headers.txt headers REGEX "^[^#]")
foreach(header IN LISTS headers)
  cmake_path(GET header PARENT_PATH folder)
  install(FILES ${header} DESTINATION include/${folder} COMPONENT runtime)
endforeach()

include(CMakePackageConfigHelpers)
set(generated "${PROJECT_BINARY_DIR}/generated")
configure_file(cmake/millrace-config.cmake.in "${generated}/millrace-config.cmake" @ONLY)
write_basic_package_version_file("${generated}/millrace-config-version.cmake" COMPATIBILITY AnyNewerVersion)
install(FILES "${generated}/millrace-config.cmake" "${generated}/millrace-config-version.cmake"
              cmake/MillraceTorch.cmake
        DESTINATION lib/cmake/millrace COMPONENT runtime)

if(MILLRACE_PYTHON)
  set_property(TARGET _native PROPERTY INSTALL_RPATH "$ORIGIN/lib" "$ORIGIN/../torch/lib")
  install(TARGETS _native LIBRARY DESTINATION . COMPONENT python EXCLUDE_FROM_ALL)
  configure_file(python/_build.py.in "${generated}/_build.py" @ONLY)
  install(FILES "${generated}/_build.py" DESTINATION . COMPONENT python EXCLUDE_FROM_ALL)
endif()
