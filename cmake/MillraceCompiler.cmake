# Flags that hold for every target, output folders, and the compiler cache.

# Cross compilers are exempt, because they are packaged later.
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CXX_COMPILER_VERSION VERSION_LESS 16 AND NOT CMAKE_CROSSCOMPILING)
  message(FATAL_ERROR " Millrace needs GCC 16 or later, and ${CMAKE_CXX_COMPILER} is ${CMAKE_CXX_COMPILER_VERSION}. "
                      "Set CXX to a newer one, and use a new build folder.")
endif()

set(CMAKE_CXX_STANDARD 23)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release CACHE STRING "" FORCE)
endif()
# Folders whose loops need -O3 ask for it (millrace_folder's VECTORIZE).
set(CMAKE_CXX_FLAGS_RELEASE "-O2 -DNDEBUG")

set(CMAKE_RUNTIME_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}/bin")
set(CMAKE_LIBRARY_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}/lib")

# -fPIC for programs too, so that they share the libraries' precompiled headers. The other two flags
# let calls within a shared library be inlined and bound as they would be in a static one.
add_compile_options(-fPIC -fno-semantic-interposition)
add_link_options(LINKER:-Bsymbolic-functions)
# Writes RUNPATH, which not every linker does by default. A copied worker finds its libraries by
# LD_LIBRARY_PATH, and RPATH would put the host's own PyTorch before them.
add_link_options(LINKER:--enable-new-dtags)

# A fused multiply-add rounds once where two operations round twice: with contraction on, the same
# formula in two places could differ in its last bit, and runs are compared bit for bit. A square
# root that may set errno is not vectorized.
add_compile_options(-Wall -Wextra -Wpedantic -ffp-contract=off -fno-math-errno)
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
  # In a unity build every source counts as a header, so this would flag each file-local member type.
  add_compile_options(-Wno-subobject-linkage)
  # This would flag each lookup in a registry that is given a temporary name.
  add_compile_options(-Wno-dangling-reference)
  # GCC first collects its garbage at twice this many kB. Its default compiles more slowly.
  add_compile_options(--param=ggc-min-heapsize=700000)
endif()
# In a unity build one source's locals would shadow another's constants. scripts/tidy.py checks it then.
if(NOT MILLRACE_UNITY)
  add_compile_options(-Wshadow)
endif()
if(MILLRACE_WERROR)
  add_compile_options(-Werror)
endif()

if(MILLRACE_SANITIZE)
  add_compile_options(-fsanitize=${MILLRACE_SANITIZE} -fno-sanitize-recover=all -fno-omit-frame-pointer)
  add_link_options(-fsanitize=${MILLRACE_SANITIZE})
  if(MILLRACE_SANITIZE MATCHES "address.*undefined")
    # What the address sanitizer finds by itself (a null or dangling object ends in its report), at a
    # third of the time that the other checks take to compile.
    add_compile_options(-fno-sanitize=null,object-size,vptr,alignment)
  endif()
endif()

# Paths relative to the source folder let clones and build folders share what was compiled once. The
# depend mode and the sloppiness are what ccache needs to keep sources that use a precompiled header.
add_compile_options("-fmacro-prefix-map=${PROJECT_SOURCE_DIR}/=")
find_program(CCACHE ccache)
mark_as_advanced(CCACHE)
if(CCACHE AND NOT CMAKE_CXX_COMPILER_LAUNCHER)
  set(ccache_settings CCACHE_NOHASHDIR=1 CCACHE_BASEDIR=${PROJECT_SOURCE_DIR}
                      CCACHE_DEPEND=1 CCACHE_SLOPPINESS=pch_defines,time_macros)
  if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
    # ccache guesses the compiler from its name. For `c++` it would reject a precompiled header whose
    # sources have another modification time, as Clang requires.
    list(APPEND ccache_settings CCACHE_COMPILERTYPE=gcc)
  endif()
  set(CMAKE_CXX_COMPILER_LAUNCHER ${CMAKE_COMMAND} -E env ${ccache_settings} ${CCACHE})
endif()
