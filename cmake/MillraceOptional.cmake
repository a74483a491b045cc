# A failure to compile or link this library leaves it out. Nothing may link it, and its install()
# needs OPTIONAL.
function(millrace_tolerate_failure target)
  set(step sh "${CMAKE_CURRENT_FUNCTION_LIST_DIR}/optional_step.sh")
  set_property(TARGET ${target} PROPERTY CXX_COMPILER_LAUNCHER ${step} ${CMAKE_CXX_COMPILER_LAUNCHER})
  set_property(TARGET ${target} PROPERTY CXX_LINKER_LAUNCHER ${step} ${CMAKE_CXX_LINKER_LAUNCHER})
endfunction()
