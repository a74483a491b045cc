# The two shared libraries, the Python module, and the functions that add a folder's sources to a library.

add_library(millrace_core SHARED)
target_link_libraries(millrace_core PRIVATE millrace_common ZLIB::ZLIB ${CMAKE_DL_LIBS})
if(MILLRACE_HAVE_TORCH)
  add_library(millrace_library SHARED)
  add_library(millrace::millrace ALIAS millrace_library)
  set_target_properties(millrace_library PROPERTIES OUTPUT_NAME millrace EXPORT_NAME millrace)
  target_include_directories(millrace_library INTERFACE $<BUILD_INTERFACE:${PROJECT_SOURCE_DIR}>)
  target_compile_features(millrace_library PUBLIC cxx_std_20)
  target_link_libraries(millrace_library
    PUBLIC millrace_core millrace::torch
    PRIVATE millrace_common OpenSSL::SSL OpenSSL::Crypto ZLIB::ZLIB ${CMAKE_DL_LIBS})
  if(MILLRACE_TOOLS)
    target_link_libraries(millrace_library PRIVATE PNG::PNG JPEG::JPEG)
  endif()
endif()

# The Python module is the longest batch. Ninja starts targets in the order of their definition, so a later
# one would compile alone at the end.
if(MILLRACE_HAVE_TORCH AND MILLRACE_PYTHON)
  # pybind11's headers come with libtorch.
  file(GLOB native_sources CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/python/native/*.cc")
  Python_add_library(_native MODULE WITH_SOABI ${native_sources})
  millrace_unity(_native ${native_sources})
  millrace_precompiled(_native TORCH)
  set_property(TARGET _native PROPERTY DEFINE_SYMBOL "")  # the precompiled header has none
  target_compile_options(_native PRIVATE -fvisibility=hidden)
  target_link_libraries(_native PRIVATE millrace::millrace)
endif()

# Removes from the list `var` the sources or tests of the folders within `path` that have their own line.
function(millrace_drop_nested_folders var path)
  file(STRINGS "${PROJECT_SOURCE_DIR}/CMakeLists.txt" nested REGEX "^millrace_folder\\(${path}/")
  list(TRANSFORM nested REPLACE "^[^(]*\\(([a-z/]+).*" "\\1")
  foreach(folder IN LISTS nested)
    list(FILTER ${var} EXCLUDE REGEX "/(millrace|tests)/${folder}/")
  endforeach()
  set(${var} ${${var}} PARENT_SCOPE)
endfunction()

# millrace_objects(NAME [TORCH] [HOT] [VECTORIZE] [SETUP] SOURCES file...)
#
# Compiles the sources into libmillrace_core, or with TORCH into libmillrace.
function(millrace_objects name)
  cmake_parse_arguments(PARSE_ARGV 1 arg "TORCH" "" "SOURCES")
  set(target millrace_folder_${name})
  add_library(${target} OBJECT ${arg_SOURCES})
  # Each batch parses the same headers and instantiates the same templates, and users wait for these.
  set(MILLRACE_UNITY_BYTES 180000)
  millrace_unity(${target} ${arg_SOURCES})
  if(arg_TORCH)
    millrace_precompiled(${target} TORCH ${arg_UNPARSED_ARGUMENTS})
    target_sources(millrace_library PRIVATE $<TARGET_OBJECTS:${target}>)
  else()
    millrace_precompiled(${target} ${arg_UNPARSED_ARGUMENTS})
    target_sources(millrace_core PRIVATE $<TARGET_OBJECTS:${target}>)
  endif()
endfunction()

# millrace_folder(PATH [TORCH] [HOT] [VECTORIZE] [SETUP] [DEPS folder...] [LAYERS subfolder...])
#
# Adds the sources below millrace/PATH to a library, and registers tests/PATH. Subfolders with a line of their
# own are left out. Targets and tests are named by the last part of PATH. DEPS and LAYERS are read by
# scripts/check_includes.sh. The other words choose the level of optimization: VECTORIZE (-O3) for loops over
# elements, HOT (-O2, the default without TORCH) for other code that runs in every step, and SETUP (-Og, the
# default with TORCH) for the rest.
function(millrace_folder path)
  cmake_parse_arguments(PARSE_ARGV 1 arg "" "" "DEPS;LAYERS")
  cmake_path(GET path FILENAME name)
  set(label upper)
  if(path MATCHES "^tools/" AND NOT MILLRACE_TOOLS)
    return()
  endif()
  if("TORCH" IN_LIST arg_UNPARSED_ARGUMENTS)
    if(NOT MILLRACE_HAVE_TORCH)
      return()
    endif()
    set(label torch)
  endif()
  file(GLOB_RECURSE sources CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/millrace/${path}/*.cc")
  millrace_drop_nested_folders(sources ${path})
  if(name STREQUAL "comm")
    millrace_optional_backends()
    list(FILTER sources EXCLUDE REGEX "/comm/(mpi/|c10d/nccl_)")
    millrace_own_level(comm sources "inproc/sum" VECTORIZE)
    millrace_own_level(comm sources "control/.*|c10d/store|engines|nccl_vote" SETUP)
  elseif(name STREQUAL "kernels")
    millrace_simd_objects()
    list(FILTER sources EXCLUDE REGEX "/kernels/simd/")
  elseif(name STREQUAL "model")
    set(rewrites autocast converted graph_reader layer_reader sharded_blocks sharded_graphs sharding_rules value_shapes)
    list(JOIN rewrites "|" rewrites)
    millrace_own_level(model sources "builtin/.*|passes/.*|[a-z]+/(${rewrites})|registry" SETUP)
    set(loops "ops/.*" "exec/(pointwise_chain|product_epilogue|zero_rows)" "internal/.*_kernels" "(focal_)?loss"
              "layers/(batch_norm2d|dropout|embedding|lstm|max_pool2d)" quantized_matrix)
    list(JOIN loops "|" loops)
    millrace_own_level(model sources "${loops}" VECTORIZE)
  endif()
  millrace_objects(${name} ${arg_UNPARSED_ARGUMENTS} SOURCES ${sources})
  if(name STREQUAL "base")
    target_link_libraries(millrace_folder_base PRIVATE Eigen3::Eigen)
  endif()
  millrace_tests(${path} LABEL ${label})
endfunction()

# Takes a TORCH folder's sources that match `pattern` out of the list `var`, and compiles them at the level
# VECTORIZE or SETUP. The latter are linked last, so that the linker keeps an inline function's optimized copy.
function(millrace_own_level folder var pattern level)
  set(own ${${var}})
  list(FILTER own INCLUDE REGEX "/${folder}/(${pattern})\\.cc$")
  list(REMOVE_ITEM ${var} ${own})
  set(${var} ${${var}} PARENT_SCOPE)
  if(level STREQUAL "VECTORIZE")
    millrace_objects(${folder}_vectorized TORCH VECTORIZE SOURCES ${own})
    return()
  endif()
  set(target millrace_${folder}_setup)
  add_library(${target} OBJECT ${own})
  set(MILLRACE_UNITY_BYTES 300000)
  millrace_unity(${target} ${own})
  millrace_precompiled(${target} TORCH)
  target_link_libraries(millrace_library PRIVATE ${target})
endfunction()

# Compiles millrace/model/kernels/simd once per instruction set. They are linked from the narrowest to the
# widest, so that the linker keeps the most portable copy of an inline function that they share.
function(millrace_simd_objects)
  file(GLOB sources CONFIGURE_DEPENDS "${PROJECT_SOURCE_DIR}/millrace/model/kernels/simd/*.cc")
  set(sets portable)
  if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64")
    list(APPEND sets avx2 avx512)
  endif()
  set(avx2_flags -mavx2 -mfma)
  set(avx512_flags -mavx512f -mavx512dq -mfma)
  if(MILLRACE_SANITIZE MATCHES "address" AND CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
    # GCC 12 misaligns 64-byte variables in the frames that detect use after return.
    list(APPEND avx512_flags --param=asan-use-after-return=0)
  endif()
  foreach(set IN LISTS sets)
    set(target millrace_simd_${set})
    add_library(${target} OBJECT ${sources})
    millrace_unity(${target} ${sources})
    target_compile_definitions(${target} PRIVATE MILLRACE_TARGET=${set})
    target_compile_options(${target} PRIVATE ${${set}_flags} -ffp-contract=fast $<$<CONFIG:Release>:-O3>)
    target_link_libraries(${target} PRIVATE millrace_common)
    target_link_libraries(millrace_core PRIVATE ${target})  # after all of the library's own objects
  endforeach()
endfunction()

# MPI and NCCL are libraries of their own that comm/engines.cc loads on demand, so that Millrace
# starts without them.
function(millrace_optional_backends)
  set(comm "${PROJECT_SOURCE_DIR}/millrace/comm")
  if(MPI_CXX_FOUND)
    file(GLOB sources CONFIGURE_DEPENDS "${comm}/mpi/*.cc")
    add_library(millrace_mpi SHARED ${sources})
    set_target_properties(millrace_mpi PROPERTIES DEFINE_SYMBOL "")  # to share the precompiled header
    millrace_unity(millrace_mpi ${sources})
    millrace_precompiled(millrace_mpi TORCH VECTORIZE)
    target_link_libraries(millrace_mpi PRIVATE millrace_library MPI::MPI_CXX)
  endif()
  if(TARGET millrace_cuda)
    file(GLOB sources CONFIGURE_DEPENDS "${comm}/c10d/nccl_*.cc")
    add_library(millrace_nccl SHARED ${sources})
    target_compile_definitions(millrace_nccl PRIVATE USE_C10D_NCCL)
    target_compile_options(millrace_nccl PRIVATE $<$<CONFIG:Release>:-Og>)
    target_link_libraries(millrace_nccl PRIVATE millrace_torch millrace_library millrace_cuda)
    # Its headers come from several packages that may not match, and a CPU needs none of them.
    if(NOT MILLRACE_CUDA AND NOT MILLRACE_TESTS)
      millrace_tolerate_failure(millrace_nccl)
    endif()
  endif()
  if(MILLRACE_CUDA)
    target_link_libraries(millrace_library PRIVATE millrace_cuda)
  endif()
endfunction()
