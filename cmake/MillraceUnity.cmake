# Unity builds. Sources of one target are compiled together, unless they define the same name in an
# anonymous namespace, as the files of a builtin/ folder do by convention.

set(MILLRACE_UNITY_BYTES 100000)  # per batch: larger ones leave cores idle and slow down edits

# Sets `var` to the names that `source` declares in anonymous namespaces. Relies on clang-format's
# layout: such a declaration starts in the first column.
function(millrace_local_names source var)
  file(READ "${source}" text)
  string(REGEX REPLACE "[];[]" "=" text "${text}")  # these would split or join CMake's lists
  string(REPLACE "\n}  // namespace\n" "\n;" blocks "${text}")
  set(names)
  foreach(block IN LISTS blocks)
    string(FIND "${block}" "\nnamespace {\n" start)
    if(start GREATER -1)
      string(SUBSTRING "${block}" ${start} -1 block)
      string(REGEX REPLACE "( final)? (:|{)" "=" block "${block}")
      string(REGEX MATCHALL "\n[A-Za-z[][^\n(={]*[ *&][A-Za-z0-9_]+ ?[(={]" found "${block}")
      list(TRANSFORM found REPLACE ".*[ *&]([A-Za-z0-9_]+) ?.$" "\\1")
      list(APPEND names ${found})
    endif()
  endforeach()
  list(REMOVE_ITEM names fs)  # a namespace alias may be repeated
  set(${var} ${names} PARENT_SCOPE)
endfunction()

# Puts each source into the first batch that has room and none of its names.
function(millrace_unity target)
  if(NOT MILLRACE_UNITY)
    return()
  endif()
  set_target_properties(${target} PROPERTIES UNITY_BUILD ON UNITY_BUILD_MODE GROUP
                        UNITY_BUILD_RELOCATABLE ON)  # so that ccache finds the batches of another clone
  list(LENGTH ARGN num_sources)
  foreach(source IN LISTS ARGN)
    # An edit may add a name.
    set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS "${source}")
    millrace_local_names("${source}" names)
    file(SIZE "${source}" bytes)
    foreach(batch RANGE ${num_sources})
      set(others ${names_${batch}})
      list(REMOVE_ITEM others ${names} "")
      if("${others}" STREQUAL "${names_${batch}}" AND NOT bytes_${batch} GREATER MILLRACE_UNITY_BYTES)
        list(APPEND names_${batch} ${names})
        math(EXPR bytes_${batch} "0${bytes_${batch}} + ${bytes}")
        set_property(SOURCE "${source}" PROPERTY UNITY_GROUP ${batch})
        break()
      endif()
    endforeach()
  endforeach()
endfunction()
