# Builds the methods that millrace/methods/methods.def lists, and registers tests/methods/NAME.
#
# Sources below a method's torch/ go into libmillrace and compile at -Og. The others go into
# libmillrace_core at -O2. A method's optional method.cmake may set these lists:
#
#   VECTORIZE    sources below torch/ that run in every step, and compile at -O3
#   SETUP        other sources that have no hot loops, and compile at -Og
#   FUZZED       parsers that the fuzzer instruments
#   INCLUDES     include folders of third-party libraries
#   LIBRARIES    those libraries
#
# Sources are glob patterns relative to the method's folder.

set(MILLRACE_METHOD_NAMES)
set(enabled "")
if(MILLRACE_TOOLS)
  set(enabled "#include \"millrace/tools/tools.def\"\n")
endif()
if(MILLRACE_METHODS)
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS millrace/methods/methods.def)
  file(STRINGS millrace/methods/methods.def MILLRACE_METHOD_NAMES REGEX "^#include")
  list(TRANSFORM MILLRACE_METHOD_NAMES REPLACE ".*/([^/]+)/method\\.def.*" "\\1")
  string(APPEND enabled "#include \"millrace/methods/methods.def\"\n")
endif()
# A file instead of a compiler flag, so that switching the option recompiles only the registries.
file(CONFIGURE OUTPUT "${PROJECT_BINARY_DIR}/generated/include/millrace_enabled_methods.def" CONTENT "${enabled}")
list(TRANSFORM MILLRACE_METHOD_NAMES PREPEND "${PROJECT_SOURCE_DIR}/tests/methods/"
     OUTPUT_VARIABLE MILLRACE_METHOD_TEST_FOLDERS)

# Appends a method's sources and lists to MILLRACE_METHOD_SOURCES, MILLRACE_METHOD_VECTORIZE and so on.
function(millrace_read_method name)
  set(folder "${PROJECT_SOURCE_DIR}/millrace/methods/${name}")
  if(NOT EXISTS "${folder}/method.def")
    message(FATAL_ERROR "millrace/methods/methods.def lists ${name}, but there is no ${folder}/method.def")
  endif()
  file(GLOB settings CONFIGURE_DEPENDS "${folder}/method.cmake")
  if(settings)
    include("${settings}")
  endif()
  file(GLOB_RECURSE SOURCES CONFIGURE_DEPENDS "${folder}/*.cc")
  file(GLOB_RECURSE TORCH "${folder}/torch/*.cc")
  foreach(kind IN ITEMS VECTORIZE SETUP FUZZED)
    set(matched)
    foreach(pattern IN LISTS ${kind})
      file(GLOB found "${folder}/${pattern}")
      if(NOT found)
        message(SEND_ERROR "${settings}: ${pattern} matches no file")
      endif()
      list(APPEND matched ${found})
    endforeach()
    set(${kind} ${matched})
  endforeach()
  foreach(kind IN ITEMS SOURCES TORCH VECTORIZE SETUP FUZZED INCLUDES LIBRARIES)
    set(MILLRACE_METHOD_${kind} ${MILLRACE_METHOD_${kind}} ${${kind}} PARENT_SCOPE)
  endforeach()
endfunction()

foreach(name IN LISTS MILLRACE_METHOD_NAMES)
  millrace_read_method(${name})
endforeach()

# Sets `var` to the files that match the pattern in every method's folder of tests.
function(millrace_method_test_files var pattern)
  set(files)
  foreach(folder IN LISTS MILLRACE_METHOD_TEST_FOLDERS)
    file(GLOB found CONFIGURE_DEPENDS "${folder}/${pattern}")
    list(APPEND files ${found})
  endforeach()
  set(${var} ${files} PARENT_SCOPE)
endfunction()

# All methods share their unity batches: one batch for each would add minutes to the build.
function(millrace_method_objects name kinds)
  if(ARGN)
    millrace_objects(${name} ${kinds} SOURCES ${ARGN})
    target_include_directories(millrace_folder_${name} SYSTEM PRIVATE ${MILLRACE_METHOD_INCLUDES})
  endif()
endfunction()

# The tests as one program, with the helpers of other test folders whose headers they include.
function(millrace_method_tests name label pattern)
  millrace_method_test_files(sources "${pattern}.cc")
  millrace_method_test_files(headers "${pattern}.h")
  foreach(file IN LISTS sources headers)
    file(STRINGS "${file}" helpers REGEX "^#include \"tests/")
    list(FILTER helpers EXCLUDE REGEX "tests/support/")
    list(TRANSFORM helpers REPLACE ".*\"(.*)\\.h\".*" "${PROJECT_SOURCE_DIR}/\\1.cc")
    foreach(helper IN LISTS helpers)
      if(EXISTS "${helper}" AND NOT helper IN_LIST sources)
        list(APPEND sources "${helper}")
      endif()
    endforeach()
  endforeach()
  millrace_test_program(millrace_${name}_test methods ${label} ${sources})
endfunction()

function(millrace_methods_without_torch)
  set(sources ${MILLRACE_METHOD_SOURCES})
  list(REMOVE_ITEM sources ${MILLRACE_METHOD_TORCH} ${MILLRACE_METHOD_SETUP} "")
  millrace_method_objects(methods "" ${sources})
  millrace_method_objects(methods_setup SETUP ${MILLRACE_METHOD_SETUP})
  target_link_libraries(millrace_core PRIVATE ${MILLRACE_METHOD_LIBRARIES})
  millrace_method_tests(methods upper "*")
  foreach(name IN LISTS MILLRACE_METHOD_NAMES)
    millrace_shell_tests(methods/${name} LABELS cli upper)
  endforeach()
endfunction()

function(millrace_methods_with_torch)
  if(NOT MILLRACE_HAVE_TORCH)
    return()
  endif()
  set(sources ${MILLRACE_METHOD_TORCH})
  list(REMOVE_ITEM sources ${MILLRACE_METHOD_VECTORIZE} "")
  millrace_method_objects(methods_vectorized "TORCH;VECTORIZE" ${MILLRACE_METHOD_VECTORIZE})
  millrace_method_objects(methods_torch TORCH ${sources})
  target_link_libraries(millrace_library PRIVATE ${MILLRACE_METHOD_LIBRARIES})
  millrace_method_tests(methods_torch torch "torch/*")
  foreach(name IN LISTS MILLRACE_METHOD_NAMES)
    millrace_shell_tests(methods/${name}/torch LABELS torch)
  endforeach()
endfunction()
