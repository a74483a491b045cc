#!/usr/bin/env bash
# Holds every #include to the table that the millrace_folder() lines of CMakeLists.txt form. Needed
# because a header of an undeclared folder compiles and, if nothing of it has a body, even links.
# A folder is known by the last part of its path. It may depend only on its own group and on earlier ones.
# A method may include any shared folder, but only its own sources and tests may include a method.
# A folder's headers outside its LAYERS may include none of them, so no cycle can pass through these.
set -euo pipefail
cd "$(dirname "$0")/.."
find millrace tests bench examples python \( -name '*.h' -o -name '*.cc' -o -name '*.def' \) -print0 2> /dev/null |
  sort -z | xargs -0 awk '
    function report(text) { printf "%s:%d: %s\n", FILENAME, FNR, text; bad = 1 }

    # Returns the folder of a split path, and sets `below` to the index of the part within that folder.
    function folder_of(part) {
      below = (part[2] "/" part[3]) in nested ? 4 : 3
      return part[below - 1]
    }

    # The table: may[a, b] if a may include b; torch[a] if a is in the half that needs libtorch.
    FILENAME == "CMakeLists.txt" {
      n = split($0, word, /[ ()]+/)
      if (/^set\(MILLRACE_GROUPS /) for (i = 3; i < n; ++i) place[word[i]] = i
      if (!/^millrace_folder\(/) next
      name = path[split(word[2], path, "/")]
      if (name != path[1]) nested[word[2]] = 1
      group[name] = path[1]
      if (!(path[1] in place)) report(path[1] " is not one of MILLRACE_GROUPS")
      known[name] = may[name, name] = 1
      if (name != "base") may[name, "base"] = 1
      if (name != "base" && name != "core") may[name, "core"] = 1
      list = ""
      for (i = 3; i <= n; ++i) {
        if (word[i] == "TORCH") torch[name] = 1
        else if (word[i] == "DEPS" || word[i] == "LAYERS") list = word[i]
        else if (list == "LAYERS" && word[i] != "") level[name, word[i]] = i
        else if (list == "DEPS" && word[i] != "") {
          may[name, word[i]] = 1
          if (!(word[i] in known)) report(name " depends on " word[i] ", which must come first: the table allows no cycle")
          else if (place[group[word[i]]] > place[path[1]]) report(name " depends on " word[i] ", whose group lies above its own")
        }
      }
      next
    }

    FNR == 1 {
      split(FILENAME, part, "/"); top = part[1]; folder = folder_of(part)
      ours = top == "millrace"
      own_level = ((folder, part[below]) in level) ? level[folder, part[below]] : (FILENAME ~ /\.h$/) ? 0 : 1000
      # Folders that may use everything of their half; with a torch/ below them, of both halves.
      is_command = FILENAME ~ /^millrace\/tools\/(commands\/|tools\.def)/
      free = is_command || folder == "cli" || folder == "methods" || !ours
      with_torch = is_command || (folder in torch) || top == "examples" || top == "python" || folder == "programs" || folder == "fuzz" || folder == "simulated_cuda" || FILENAME ~ /^(millrace\/cli|tests\/cli|tests\/support|bench)\/torch\// || FILENAME ~ /^tests\/support\/(test_device|simulated_gpu)/
      method = folder == "methods" ? part[3] : ""
      if (method != "") with_torch = part[4] == "torch" || part[4] == "fuzz"
      if (ours && !free && !(folder in known)) report("the folder has no millrace_folder() line in CMakeLists.txt")
    }

    /^ *# *include *</ && /<(ATen|torch|c10)[\/.]/ && !with_torch { report("libtorch in the half that does without: " $0) }

    /^ *# *include *"/ {
      split($0, quoted, "\""); n = split(quoted[2], part, "/"); target = folder_of(part)
      if (target == "methods") {
        if (n > 3 && part[3] != method && method != "methods.def") report("private to the method " part[3] ": " $0)
        else if (part[4] == "torch" && !with_torch) report("needs libtorch: " $0)
        next
      }
      if (ours && part[2] == "tools" && FILENAME !~ /^millrace\/(tools|methods)\//) report("only tools and methods may include a tool: " $0)
      if (part[1] == "tests" && !ours) next
      if (part[1] == "python" && top == "python") next
      if (part[1] != "millrace" || n < 3) { report("name it from the repository root: " $0); next }
      if (folder == "config" && quoted[2] ~ /\.def$/) next  # names and text only: config lists them without libtorch
      if (quoted[2] ~ /\/internal\// && target != folder && folder != "fuzz" && method == "") report("private to " target ": " $0)
      if (ours && target == folder && ((folder, part[below]) in level) && level[folder, part[below]] > own_level) report("the layer " part[below] " lies above this file: " $0)
      if ((target in torch) && !with_torch) report(target " needs libtorch: " $0)
      else if (ours && !free && !((folder, target) in may)) report(folder " may not include " target ": " $0)
    }

    END { exit bad }
  ' CMakeLists.txt
