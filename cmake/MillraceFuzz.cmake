# The libFuzzer program millrace_fuzz, which scripts/fuzz.sh builds with the preset `fuzz`.
#
# Only the parsers and the targets of tests/fuzz are compiled, with coverage and sanitizers. The rest
# comes from the libraries of an ordinary build, in the folder MILLRACE_FUZZ_LIBRARIES. The program's own
# copy of a function takes precedence over the library's.

add_executable(millrace_fuzz)
target_link_options(millrace_fuzz PRIVATE -fsanitize=fuzzer)
target_link_libraries(millrace_fuzz PRIVATE
  "${MILLRACE_FUZZ_LIBRARIES}/libmillrace.so" "${MILLRACE_FUZZ_LIBRARIES}/libmillrace_core.so"
  millrace_torch OpenSSL::SSL ZLIB::ZLIB)

# millrace_fuzzed(NAME OPTIMIZATION PATTERN...): instruments the sources that match the patterns.
function(millrace_fuzzed name optimization)
  set(sources)
  foreach(pattern IN LISTS ARGN)
    file(GLOB found CONFIGURE_DEPENDS "${pattern}")
    if(NOT found)
      message(SEND_ERROR "${pattern} matches no file; update cmake/MillraceFuzz.cmake")
    endif()
    list(APPEND sources ${found})
  endforeach()
  add_library(fuzzed_${name} OBJECT ${sources})
  millrace_unity(fuzzed_${name} ${sources})
  target_compile_options(fuzzed_${name} PRIVATE ${optimization} -fsanitize=fuzzer-no-link)
  target_link_libraries(fuzzed_${name} PRIVATE millrace_torch)
  target_link_libraries(millrace_fuzz PRIVATE fuzzed_${name})
endfunction()

# Optimizing instrumented code is slow, so only the parsers that compute much get -O1.
millrace_fuzzed(core -O1
  millrace/core/action.cc millrace/core/checkpoint.cc millrace/core/cluster.cc millrace/core/limits.cc
  millrace/core/pipedream_graph.cc millrace/core/plan*.cc millrace/core/profile.cc
  millrace/core/schedule.cc millrace/core/kernel_choices.cc millrace/core/layer_split.cc)
millrace_fuzzed(schedule -O1
  millrace/planning/schedule/validate.cc millrace/planning/schedule/internal/places.cc
  millrace/planning/schedule/internal/list_schedule.cc)
millrace_fuzzed(base -O0
  millrace/base/file_format.cc millrace/base/gz_file.cc millrace/base/line_reader.cc
  millrace/base/safetensors_header.cc millrace/base/text_file.cc)
millrace_fuzzed(table -O1 millrace/tools/table/*.cc millrace/tools/table/internal/*.cc)
millrace_fuzzed(data -O0
  millrace/tools/readers/internal/exif.cc millrace/tools/readers/internal/idx.cc millrace/tools/readers/internal/label_table.cc)
millrace_fuzzed(launch -O0 millrace/comm/launch/hosts.cc)
millrace_fuzzed(comm -O0
  millrace/comm/frame.cc millrace/comm/sealed_frames.cc millrace/comm/tls_session.cc
  millrace/comm/control/message.cc)
millrace_fuzzed(model -O0
  millrace/model/ir/arguments.cc millrace/model/ir/graph.cc millrace/model/ir/size_expression.cc
  millrace/model/exec/compiled_graph.cc millrace/model/convert/converted.cc
  millrace/model/convert/*_reader.cc millrace/model/convert/signature.cc
  millrace/model/quantized_matrix.cc)
millrace_fuzzed(remote -O0 millrace/hosts/remote/commands.cc millrace/hosts/remote/tensor_store.cc)
millrace_fuzzed(checkpoint -O0 millrace/runtime/checkpoint/safetensors*.cc)
if(MILLRACE_METHOD_FUZZED)
  millrace_fuzzed(methods -O1 ${MILLRACE_METHOD_FUZZED})
endif()
millrace_method_test_files(fuzz_targets "fuzz/*.cc")
millrace_fuzzed(targets -O0 tests/fuzz/*target*.cc tests/fuzz/libfuzzer_main.cc ${fuzz_targets})
