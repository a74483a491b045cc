# How tests reach ctest. All run in the repository root, so that a test finds its golden files as
# "tests/..."; a test that writes makes a temporary folder. Labels: upper (no libtorch) or torch, cli,
# multiproc (*_multiproc_test.*), full for those that only `./check --full` runs
# (*_slow_test.*, tests/launchers, tests/packages), and sweep for the others that run more cases with
# MILLRACE_FULL=1. The tests of *_mpirun_test.cc run in every process that mpirun starts.

set(MILLRACE_TEST_TIMEOUT_S 600)
if(MILLRACE_SANITIZE)  # tests run up to 30 times slower
  set(MILLRACE_TEST_TIMEOUT_S 1800)
endif()
# The XML reports of GoogleTest and pytest, which scripts/report_skips.py reads.
set(MILLRACE_TEST_RESULTS "${PROJECT_BINARY_DIR}/test-results")
if(MILLRACE_TESTS)
  enable_testing()
  find_package(GTest REQUIRED)
  include(GoogleTest)
  add_library(millrace_verify_passes OBJECT "${PROJECT_SOURCE_DIR}/tests/support/verify_passes.cc")
endif()

# Sources below tests/ that are compiled alone, for clashes that millrace_unity() does not detect.
set(MILLRACE_UNBATCHED_TESTS
  # They define a name that their neighbours take from a header.
  comm/inproc/inproc_test.cc
  tools/readers/dataset_test.cc tools/readers/idx_files.cc
  tools/readers/idx_test.cc tools/readers/text_test.cc
  methods/accept/layer_features_test.cc
  planning/planner/family_test.cc planning/planner/pipedream/partition_test.cc
  core/report/html_test.cc
  planning/rule/averaging_test.cc
  runtime/train/clip_test.cc runtime/train/processes_test.cc runtime/train/session_test.cc
  # They and their neighbours disagree on whether `testing` is ::testing or millrace::testing.
  comm/inproc/device_test.cc comm/joined/device_test.cc
  planning/config/emulate_config_test.cc
  comm/exchange/device_test.cc
  model/emulated_test.cc model/passes/fused_operators_test.cc
  runtime/profiler/device_links_test.cc
  planning/sim/reductions_test.cc
  runtime/train/membership_multiproc_test.cc)
list(TRANSFORM MILLRACE_UNBATCHED_TESTS PREPEND "${PROJECT_SOURCE_DIR}/tests/")

# Sets `var` to whether a test file reads MILLRACE_FULL, directly or through one of these helpers.
function(millrace_is_sweep file var)
  set(names "MILLRACE_FULL")
  if(file MATCHES "\\.cc$")
    string(APPEND names "|is_full_check|plain_layouts|pausing_layouts")
  elseif(file MATCHES "\\.py$")
    string(APPEND names "|FULL|only_with_full")
  elseif(file MATCHES "\\.sh$")
    string(APPEND names "|engines")
  endif()
  file(READ "${file}" text)
  set(${var} FALSE PARENT_SCOPE)
  if(text MATCHES "[^A-Za-z_](${names})[^A-Za-z_]")
    set(${var} TRUE PARENT_SCOPE)
  endif()
endfunction()

# Sets what every entry has: labels, timeout, working folder, environment.
function(millrace_test_properties test file)
  cmake_parse_arguments(PARSE_ARGV 2 arg "" "" "LABELS;ENVIRONMENT")
  set(timeout_s ${MILLRACE_TEST_TIMEOUT_S})
  if(file MATCHES "_slow_test\\.")
    list(APPEND arg_LABELS full)
  elseif(file MATCHES "_slow\\.py$")
    list(APPEND arg_LABELS full)
    set(timeout_s 3600)
  elseif(file MATCHES "_multiproc_test\\.")
    list(APPEND arg_LABELS multiproc)
    # Scripts often wait, so they take one slot, unless they compare times.
    if(NOT test MATCHES "^(processes|methods)\\." OR test MATCHES "\\.(kill|replay|train)_")
      set_property(TEST ${test} PROPERTY PROCESSORS 2)
    endif()
  endif()
  millrace_is_sweep("${file}" is_sweep)
  if(is_sweep AND NOT arg_LABELS MATCHES "full|asan")
    list(APPEND arg_LABELS sweep)
  endif()
  if(NOT arg_LABELS MATCHES "full")
    # Several tests share the cores, so an OpenMP thread that spins keeps the one it waits for from running.
    list(APPEND arg_ENVIRONMENT GOMP_SPINCOUNT=10000)
  endif()
  set_property(TEST ${test} PROPERTY LABELS ${arg_LABELS})
  set_property(TEST ${test} PROPERTY TIMEOUT ${timeout_s})
  set_property(TEST ${test} PROPERTY WORKING_DIRECTORY "${PROJECT_SOURCE_DIR}")
  set_property(TEST ${test} PROPERTY ENVIRONMENT MILLRACE_VERIFY_PASSES=1 MILLRACE_TEST_FIXED_COSTS=1
                                                 ${arg_ENVIRONMENT})
endfunction()

# Sets `var` to the GoogleTest filter that runs the suites of one source file.
function(millrace_suites_filter file var)
  # A stale filter would match nothing and pass, hence a new configure whenever the file changes.
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS "${file}")
  file(STRINGS "${file}" lines REGEX "^(TYPED_)?TEST(_F|_P)?\\(")
  list(TRANSFORM lines REPLACE "^[A-Z_]+\\( *([A-Za-z0-9_]+).*" "\\1")
  list(REMOVE_DUPLICATES lines)
  if(NOT lines)
    message(SEND_ERROR "${file} has no test: a TEST line is expected to start with the macro's name and its suite")
  endif()
  # The three forms: plain, instantiated with a prefix, typed.
  list(TRANSFORM lines REPLACE "(.+)" "\\1.*:*/\\1.*:\\1/*")
  list(JOIN lines ":" filter)
  set(${var} "${filter}" PARENT_SCOPE)
endfunction()

# Gives a test program the mock device. It is static, so only programs that call it contain it.
function(millrace_link_test_device target)
  if(NOT TARGET millrace_test_device)
    file(GLOB_RECURSE source CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/tests/support/test_device*.cc")
    add_library(millrace_test_device STATIC ${source})
    millrace_precompiled(millrace_test_device TORCH TESTS)
  endif()
  target_link_libraries(${target} PRIVATE millrace_test_device)
endfunction()

# A libcuda.so.1 in a folder that no library path names.
function(millrace_mock_cuda_driver)
  if(MILLRACE_TESTS)
    add_library(millrace_mock_driver SHARED "${PROJECT_SOURCE_DIR}/tests/support/mock_cuda_driver.cc")
    set_target_properties(millrace_mock_driver PROPERTIES OUTPUT_NAME cuda SOVERSION 1
      LIBRARY_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}/tests/mock_driver")
    add_dependencies(millrace_base_test millrace_mock_driver)
    if(TARGET millrace_model_test)
      add_dependencies(millrace_model_test millrace_mock_driver)
    endif()
  endif()
endfunction()

# millrace_tests(PATH LABEL label): tests/PATH/**/*_test.cc as one program, such as millrace_sim_test. With
# the label upper every test is its own ctest entry; with torch every file is one, since a process
# takes more than a second to load libtorch. Slow, multi-process and sweep files always are one entry.
function(millrace_tests path)
  cmake_parse_arguments(PARSE_ARGV 1 arg "" "LABEL" "MORE_SOURCES")
  cmake_path(GET path FILENAME name)
  set(folder "${PROJECT_SOURCE_DIR}/tests/${path}")
  file(GLOB sources CONFIGURE_DEPENDS "${folder}/*.cc" "${folder}/*/*.cc")
  millrace_drop_nested_folders(sources ${path})
  millrace_test_program(millrace_${name}_test ${path} ${arg_LABEL} ${sources} ${arg_MORE_SOURCES})
endfunction()

# millrace_test_program(TARGET PATH LABEL SOURCE...): the same for given sources of tests/PATH.
function(millrace_test_program target path label)
  cmake_path(GET path FILENAME name)
  set(folder "${PROJECT_SOURCE_DIR}/tests/${path}")
  set(sources ${ARGN})
  if(NOT MILLRACE_TESTS OR NOT sources)
    return()
  endif()

  if(NOT MILLRACE_TOOLS)  # leaves out the tests whose reference is one of them
    foreach(source IN LISTS ARGN)
      file(STRINGS "${source}" tools REGEX "^#include \"(millrace|tests)/tools/")
      if(tools)
        list(REMOVE_ITEM sources "${source}")
      endif()
    endforeach()
  endif()

  set(under_mpirun ${sources})
  list(FILTER under_mpirun INCLUDE REGEX "_mpirun_test\\.cc$")
  list(FILTER sources EXCLUDE REGEX "_mpirun_test\\.cc$")
  if(MPI_CXX_FOUND AND under_mpirun)
    millrace_mpirun_tests(${name} "${under_mpirun}")
  endif()

  add_executable(${target} ${sources})
  set(batched ${sources})
  list(REMOVE_ITEM batched ${MILLRACE_UNBATCHED_TESTS})
  millrace_unity(${target} ${batched})
  set_property(TARGET ${target} PROPERTY RUNTIME_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}/tests")
  if(label STREQUAL "torch")
    millrace_precompiled(${target} TORCH TESTS)
    millrace_link_test_device(${target})
    target_link_libraries(${target} PRIVATE millrace_verify_passes millrace_library PNG::PNG JPEG::JPEG)
  else()
    millrace_precompiled(${target} TESTS)
  endif()
  target_link_libraries(${target} PRIVATE millrace_core ZLIB::ZLIB GTest::gmock_main)

  list(FILTER sources INCLUDE REGEX "_test\\.cc$")
  foreach(source IN LISTS sources)
    millrace_is_sweep("${source}" is_sweep)
    if(label STREQUAL "torch" OR is_sweep OR source MATCHES "_(slow|multiproc)_test\\.cc$")
      millrace_suites_filter("${source}" filter)
      file(RELATIVE_PATH test "${folder}" "${source}")
      string(REGEX REPLACE "(.*)\\.cc$" "${name}.\\1" test "${test}")
      add_test(NAME ${test} COMMAND ${target} --gtest_filter=${filter}
                                    "--gtest_output=xml:${MILLRACE_TEST_RESULTS}/${test}.xml")
      millrace_test_properties(${test} "${source}" LABELS ${label} ENVIRONMENT OMP_NUM_THREADS=1)
      set_property(TEST ${test} PROPERTY FAIL_REGULAR_EXPRESSION "Running 0 tests")
      file(STRINGS "${source}" uses_simulator REGEX "tests/support/simulated_gpu\\.h")
      if(uses_simulator AND TARGET millrace_cuda)
        string(MAKE_C_IDENTIFIER "${test}" log)
        set_property(TEST ${test} APPEND PROPERTY ENVIRONMENT
                     "LD_PRELOAD=${PROJECT_BINARY_DIR}/tests/simulated_cuda/libcuda.so.1"
                     "SIMULATED_CUDA_LOG=${PROJECT_BINARY_DIR}/tests/${log}.log")
      endif()
      string(APPEND excluded ":${filter}")
    endif()
  endforeach()
  if(label STREQUAL "upper")
    # PRE_TEST: asks the program for its tests when ctest runs, not at each build.
    gtest_discover_tests(${target}
      DISCOVERY_MODE PRE_TEST DISCOVERY_TIMEOUT 60 TEST_PREFIX "${name}." TEST_FILTER "*-${excluded}"
      WORKING_DIRECTORY "${PROJECT_SOURCE_DIR}" XML_OUTPUT_DIR "${MILLRACE_TEST_RESULTS}"
      PROPERTIES LABELS upper TIMEOUT ${MILLRACE_TEST_TIMEOUT_S})
  endif()
endfunction()

# The sources as one program, millrace_NAME_mpirun_test. Each has a run of 2 processes and one of 4;
# tests of suites named *Failure end their world and have one of their own, of 2.
function(millrace_mpirun_tests name sources)
  set(target millrace_${name}_mpirun_test)
  add_executable(${target} ${sources})
  millrace_link_test_device(${target})
  target_link_libraries(${target} PRIVATE millrace_library millrace_mpi MPI::MPI_CXX GTest::gmock_main)
  set_property(TARGET ${target} PROPERTY RUNTIME_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}/tests")
  millrace_precompiled(${target} TORCH TESTS)
  set(mpirun "${MPIEXEC_EXECUTABLE}" --oversubscribe --bind-to none)
  set(environment OMP_NUM_THREADS=1 OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1)
  foreach(source IN LISTS sources)
    set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS "${source}")
    cmake_path(GET source STEM stem)
    millrace_suites_filter("${source}" filter)
    file(STRINGS "${source}" failures REGEX "^TEST(_F)?\\([A-Za-z]*Failure,")
    list(TRANSFORM failures REPLACE "^[A-Z_]+\\(([A-Za-z]*), *([A-Za-z0-9_]+).*" "\\1.\\2")
    foreach(run IN ITEMS 2 4 LISTS failures)
      set(processes 2)
      set(run_filter "${run}")
      if(run MATCHES "^[0-9]+$")
        set(processes ${run})
        set(run_filter "${filter}:-*Failure.*")
      endif()
      set(test ${name}.${stem}.${run})
      add_test(NAME ${test} COMMAND ${mpirun} -n ${processes} $<TARGET_FILE:${target}>
                                    --gtest_filter=${run_filter})
      millrace_test_properties(${test} "${source}" LABELS torch mpi full ENVIRONMENT ${environment})
      set_property(TEST ${test} PROPERTY PROCESSORS 2)
      # The processes cannot share one XML report, so a skip is a failure.
      set_property(TEST ${test} PROPERTY FAIL_REGULAR_EXPRESSION "Running 0 tests" " SKIPPED ")
    endforeach()
  endforeach()
endfunction()

# millrace_shell_tests(FOLDER LABELS label...): each *_test.sh of the folder, with the path of the
# light program in MILLRACE.
function(millrace_shell_tests folder)
  cmake_parse_arguments(PARSE_ARGV 1 arg "" "" "LABELS")
  if(NOT MILLRACE_TESTS)
    return()
  endif()
  file(GLOB scripts CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/tests/${folder}/*_test.sh")
  foreach(script IN LISTS scripts)
    get_filename_component(stem "${script}" NAME_WE)
    string(REPLACE "/" "." test "${folder}.${stem}")
    add_test(NAME ${test} COMMAND bash "${script}")
    millrace_test_properties(${test} "${script}" LABELS ${arg_LABELS}
                             ENVIRONMENT "MILLRACE=$<TARGET_FILE:millrace>")
    # A script that cannot run prints "skipped: REASON" and exits with this status.
    set_tests_properties(${test} PROPERTIES SKIP_RETURN_CODE 77)
  endforeach()
endfunction()

# Builds the programs of tests/programs, which other tests run.
function(millrace_test_programs)
  if(NOT MILLRACE_TESTS)
    return()
  endif()
  file(GLOB sources CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/tests/programs/*.cc")
  foreach(source IN LISTS sources)
    cmake_path(GET source STEM name)
    add_executable(${name} "${source}")
    millrace_precompiled(${name} TORCH TESTS)
    target_link_libraries(${name} PRIVATE millrace::millrace)
    set_property(TARGET ${name} PROPERTY RUNTIME_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}/tests")
  endforeach()
endfunction()

# The two libraries of tests/simulated_cuda, if PyTorch has the CUDA build that they imitate.
function(millrace_simulated_cuda)
  set(source "${PROJECT_SOURCE_DIR}/tests/simulated_cuda")
  set(output "${PROJECT_BINARY_DIR}/tests/simulated_cuda")
  if(NOT TARGET millrace_cuda)
    return()
  endif()
  add_library(millrace_simulated_driver SHARED "${source}/runtime.cc")
  target_include_directories(millrace_simulated_driver PRIVATE "${PROJECT_SOURCE_DIR}")
  target_include_directories(millrace_simulated_driver SYSTEM PRIVATE ${cuda_includes})
  set_target_properties(millrace_simulated_driver PROPERTIES OUTPUT_NAME cuda SOVERSION 1
                        LIBRARY_OUTPUT_DIRECTORY "${output}")
  add_library(millrace_simulated_operators MODULE "${source}/operators.cc")
  millrace_precompiled(millrace_simulated_operators TORCH)
  set_target_properties(millrace_simulated_operators PROPERTIES OUTPUT_NAME operators PREFIX ""
                        LIBRARY_OUTPUT_DIRECTORY "${output}")
endfunction()

# Registers every test_*.py. They use the package that is installed for the build's Python.
# Importing PyTorch and Transformers takes seconds, so the files of tests/python share a few entries,
# chosen by the start of their names and by whether they are sweeps. Slow files and those of other
# folders are one entry each. Each test has its own timeout, its own line of output and its own XML element.
function(millrace_python_tests)
  if(NOT MILLRACE_TESTS OR NOT MILLRACE_PYTHON)
    return()
  endif()
  add_library(millrace_mock_device MODULE "${PROJECT_SOURCE_DIR}/tests/support/torch/mock_device_module.cc")
  millrace_precompiled(millrace_mock_device TORCH)
  millrace_link_test_device(millrace_mock_device)
  set_property(TARGET millrace_mock_device PROPERTY LIBRARY_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}/tests")
  millrace_simulated_cuda()
  file(GLOB_RECURSE files CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/tests/test_*.py")
  list(FILTER files EXCLUDE REGEX "/tests/methods/")
  millrace_method_test_files(method_files "test_*.py")
  set(tests)
  foreach(file IN LISTS files method_files)
    string(REGEX MATCH "(methods/)?[^/]+/[^/]+$" test "${file}")
    cmake_path(REMOVE_EXTENSION test)
    string(REPLACE "/" "." test "${test}")
    if(test MATCHES "^python\\." AND NOT test MATCHES "_slow$")
      if(test MATCHES "\\.test_(convert|gpu|hosts|parallel|trainer)")
        set(test python.${CMAKE_MATCH_1})
      else()
        set(test python.other)
      endif()
      millrace_is_sweep("${file}" is_sweep)
      if(is_sweep)
        string(APPEND test _sweeps)
      endif()
    endif()
    list(APPEND tests ${test})
    list(APPEND files_of_${test} "${file}")
  endforeach()
  list(REMOVE_DUPLICATES tests)
  foreach(test IN LISTS tests)
    add_test(NAME ${test} COMMAND "${Python_EXECUTABLE}" -I -m pytest -v --durations=10 ${files_of_${test}}
                                  "--junitxml=${MILLRACE_TEST_RESULTS}/${test}.xml")
    list(GET files_of_${test} 0 file)
    millrace_test_properties(${test} "${file}" LABELS torch ENVIRONMENT "MILLRACE=$<TARGET_FILE:millrace>")
    if(test MATCHES "^python\\.")
      # The longest entries start first. `./check --full` runs them on every architecture and layout.
      set_tests_properties(${test} PROPERTIES COST 1000 TIMEOUT 3600)
    endif()
  endforeach()
endfunction()
