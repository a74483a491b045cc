# Micro-benchmarks, one program per file. Those in bench/torch/ link libtorch.
find_package(benchmark REQUIRED)

function(millrace_benches pattern library)
  file(GLOB sources CONFIGURE_DEPENDS "${CMAKE_CURRENT_SOURCE_DIR}/${pattern}")
  foreach(source IN LISTS sources)
    cmake_path(GET source STEM name)
    add_executable(${name} "${source}")
    millrace_precompiled(${name} ${ARGN})
    target_link_libraries(${name} PRIVATE ${library} benchmark::benchmark_main)
    set_property(TARGET ${name} PROPERTY RUNTIME_OUTPUT_DIRECTORY "${CMAKE_CURRENT_BINARY_DIR}")
  endforeach()
endfunction()

millrace_benches("*_bench.cc" millrace_core)
if(MILLRACE_HAVE_TORCH)
  millrace_benches("torch/*_bench.cc" millrace_library TORCH)
endif()
