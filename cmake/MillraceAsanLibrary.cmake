# Runs the threaded code that needs libtorch under the address sanitizer, without a second build.
#
# The target millrace_asan is libmillrace with the folders below compiled again with the sanitizer; all
# other objects are reused. The tests with the label asan preload it into the ordinary test programs.
# libtorch is not instrumented, but its allocations are checked. ./check --full runs:
#
#   cmake --build build/release --target all millrace_asan
#   ctest --test-dir build/release -C asan -L asan

if(NOT MILLRACE_TESTS OR NOT MILLRACE_HAVE_TORCH OR MILLRACE_SANITIZE
   OR NOT CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
  return()
endif()

add_library(millrace_asan SHARED EXCLUDE_FROM_ALL)
get_target_property(objects millrace_library SOURCES)
foreach(folder IN ITEMS comm comm_vectorized exchange runtime methods_vectorized)
  if(NOT TARGET millrace_folder_${folder})
    continue()
  endif()
  list(REMOVE_ITEM objects "$<TARGET_OBJECTS:millrace_folder_${folder}>")
  get_target_property(sources millrace_folder_${folder} SOURCES)
  add_library(millrace_asan_${folder} OBJECT EXCLUDE_FROM_ALL ${sources})
  millrace_unity(millrace_asan_${folder} ${sources})
  # Sanitizers cause false warnings; the ordinary build reports the true ones.
  target_compile_options(millrace_asan_${folder} PRIVATE -fsanitize=address -fno-omit-frame-pointer -Og -g1 -w)
  target_link_libraries(millrace_asan_${folder} PRIVATE millrace_torch)
  target_sources(millrace_asan PRIVATE $<TARGET_OBJECTS:millrace_asan_${folder}>)
endforeach()
target_sources(millrace_asan PRIVATE ${objects})
get_target_property(libraries millrace_library LINK_LIBRARIES)
target_link_libraries(millrace_asan PRIVATE ${libraries})
# Under the ordinary library's soname, so that the loader does not load that one too.
set_target_properties(millrace_asan PROPERTIES NO_SONAME ON)
target_link_options(millrace_asan PRIVATE -fsanitize=address LINKER:-soname,libmillrace.so)

execute_process(COMMAND "${CMAKE_CXX_COMPILER}" -print-file-name=libasan.so
                OUTPUT_VARIABLE asan_runtime OUTPUT_STRIP_TRAILING_WHITESPACE)
# The workers of `runtime` run only inside a session, so some tests of `train` are among these.
set(tests "${PROJECT_SOURCE_DIR}/tests")
file(GLOB sources CONFIGURE_DEPENDS "${tests}/runtime/stage/*_test.cc" "${tests}/runtime/worker/*_test.cc"
     "${tests}/comm/exchange/*_test.cc" "${tests}/comm/inproc/*_test.cc" "${tests}/comm/joined/device_test.cc")
millrace_method_test_files(method_tests "torch/*_test.cc")
list(APPEND sources ${method_tests})
list(FILTER sources EXCLUDE REGEX "_(slow|multiproc|mpirun)_test\\.cc$")
foreach(name IN ITEMS session schedules rule_cases shard)
  list(APPEND sources "${tests}/runtime/train/${name}_test.cc")
endforeach()
foreach(source IN LISTS sources)
  file(RELATIVE_PATH test "${tests}" "${source}")
  string(REGEX REPLACE "^[a-z]+/(exchange|train)/" "\\1/" test "${test}")  # they have their own programs
  string(REGEX MATCH "^[a-z]+" folder "${test}")
  string(REGEX REPLACE "^${folder}/(.*)\\.cc$" "asan.${folder}.\\1" test "${test}")
  millrace_suites_filter("${source}" filter)
  string(REPLACE methods methods_torch program millrace_${folder}_test)
  add_test(NAME ${test} CONFIGURATIONS asan COMMAND ${program} --gtest_filter=${filter}
           "--gtest_output=xml:${MILLRACE_TEST_RESULTS}/${test}.xml")
  millrace_test_properties(${test} "${source}" LABELS asan
    ENVIRONMENT OMP_NUM_THREADS=1 "LD_PRELOAD=${asan_runtime}:$<TARGET_FILE:millrace_asan>")
  # The loader only warns of a library that was not built.
  set_property(TEST ${test} PROPERTY FAIL_REGULAR_EXPRESSION "Running 0 tests" "cannot be preloaded")
endforeach()
