# The command line, the examples and the micro-benchmarks. The target
# millrace_shipped builds what is installed.

set(cli "${PROJECT_SOURCE_DIR}/millrace/cli")
file(GLOB cli_sources CONFIGURE_DEPENDS "${cli}/*.cc" "${cli}/common/*.cc")
list(REMOVE_ITEM cli_sources "${cli}/main.cc")
millrace_objects(cli SETUP SOURCES ${cli_sources})
millrace_tests(cli LABEL upper)
millrace_mock_cuda_driver()

add_executable(millrace "${cli}/main.cc")
millrace_precompiled(millrace SETUP)
target_link_libraries(millrace PRIVATE millrace_core)
add_custom_target(millrace_shipped DEPENDS millrace)
millrace_shell_tests(cli LABELS cli upper)

if(MILLRACE_BENCH)
  add_subdirectory(bench)
endif()
if(NOT MILLRACE_HAVE_TORCH)
  return()
endif()

# `millrace` replaces itself with `millrace-torch` for the commands that need libtorch.
file(GLOB cli_sources CONFIGURE_DEPENDS "${cli}/torch/*.cc")
list(REMOVE_ITEM cli_sources "${cli}/torch/main.cc")
if(MILLRACE_TOOLS)
  file(GLOB tool_commands CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/millrace/tools/commands/*.cc")
  list(APPEND cli_sources ${tool_commands})
endif()
millrace_objects(cli_torch TORCH SOURCES ${cli_sources})
add_executable(millrace-torch "${cli}/torch/main.cc")
millrace_precompiled(millrace-torch TORCH)
target_link_libraries(millrace-torch PRIVATE millrace::millrace)
add_dependencies(millrace_shipped millrace-torch)
foreach(backend millrace_mpi millrace_nccl)
  if(TARGET ${backend})
    add_dependencies(millrace-torch ${backend})
  endif()
endforeach()

if(MILLRACE_PYTHON)
  add_dependencies(millrace_shipped _native)
endif()

# Users' programs. Without the tests they are built only when named as a target.
if(NOT MILLRACE_TESTS)
  set(on_request EXCLUDE_FROM_ALL)
endif()
file(GLOB examples CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/examples/*.cc")
foreach(source IN LISTS examples)
  cmake_path(GET source STEM name)
  add_executable(${name} ${on_request} "${source}")
  target_link_libraries(${name} PRIVATE millrace::millrace)
  if(MILLRACE_TESTS)
    target_compile_options(${name} PRIVATE -Og)  # optimizing torch::nn's templates takes a minute
  endif()
endforeach()

millrace_shell_tests(cli/torch LABELS cli torch)
millrace_shell_tests(processes LABELS torch)
millrace_shell_tests(launchers LABELS full torch)
millrace_shell_tests(packages LABELS full torch)
if(TEST packages.install_test)
  # It compiles Millrace once more.
  set_tests_properties(packages.install_test PROPERTIES RUN_SERIAL ON TIMEOUT 3600)
endif()
millrace_method_test_files(fuzz_targets "fuzz/*.cc")
if(MILLRACE_TOOLS)
  millrace_tests(fuzz LABEL torch MORE_SOURCES ${fuzz_targets})
endif()
millrace_test_programs()
millrace_python_tests()

# Everything but the C++ test programs, of which `./check --changed` builds only some.
if(MILLRACE_TESTS)
  get_property(targets DIRECTORY PROPERTY BUILDSYSTEM_TARGETS)
  list(FILTER targets EXCLUDE REGEX "_test$")
  add_custom_target(millrace_test_helpers DEPENDS ${targets})
endif()

# The flags with which scripts/tidy.py reads any one file.
set(standard_library ${CMAKE_CXX_IMPLICIT_INCLUDE_DIRECTORIES})  # Clang may find another GCC's
list(FILTER standard_library INCLUDE REGEX "/c\\+\\+")
set(includes $<TARGET_PROPERTY:millrace_torch,INTERFACE_INCLUDE_DIRECTORIES> ${MPI_CXX_INCLUDE_DIRS}
             $<TARGET_PROPERTY:Eigen3::Eigen,INTERFACE_INCLUDE_DIRECTORIES>
             ${Python_INCLUDE_DIRS} ${cuda_includes} ${standard_library})
set(definitions $<TARGET_PROPERTY:millrace_torch,INTERFACE_COMPILE_DEFINITIONS> USE_C10D_NCCL)
file(GENERATE OUTPUT tidy_flags.txt CONTENT "-std=c++${CMAKE_CXX_STANDARD}\n-nostdinc++\n-Wshadow\n-I.
-isystem$<JOIN:$<FILTER:${includes},EXCLUDE,^(${PROJECT_SOURCE_DIR}|/usr/include)$>,\n-isystem>
-D$<JOIN:${definitions},\n-D>\n")
