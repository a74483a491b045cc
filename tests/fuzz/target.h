// Fuzz targets: one for each parser of user files or of bytes from the network. libFuzzer runs them
// (scripts/fuzz.sh), and replay_test.cc replays their seeds in the ordinary test suite.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace millrace::testing {

// Stages x microbatches. Larger schedules are valid and run the same code, only more slowly.
constexpr int64_t kLargestFuzzedSchedule = 2000;

struct FuzzTarget {
  std::string name;
  // Parses the input, and checks with MILLRACE_CHECK what must hold for an accepted one.
  void (*parse)(const std::string& input);
  // Valid inputs. Called in the repository root.
  std::vector<std::string> (*seeds)();
  // For libFuzzer's dictionary, which also gets every word of the seeds.
  std::vector<std::string> words = {};
};

std::vector<FuzzTarget> artifact_targets();
std::vector<FuzzTarget> file_targets();
std::vector<FuzzTarget> schedule_targets();
std::vector<FuzzTarget> table_targets();
std::vector<FuzzTarget> tensor_targets();
std::vector<FuzzTarget> wire_targets();
// A method defines such a function in tests/methods/NAME/fuzz, and lists it in its method.def.
#define FUZZ_TARGETS(function) std::vector<FuzzTarget> function();
#include "millrace/methods/registered.def"
#undef FUZZ_TARGETS
std::vector<FuzzTarget> fuzz_targets();  // all of the above

// False if the parser rejects the input as bad. Any other exception is a bug and is passed on.
bool accepts(const FuzzTarget& target, const std::string& input);

// The contents of the files below `folder` whose paths end in `suffix`, ordered by path.
std::vector<std::string> files_below(const std::string& folder, const std::string& suffix = "");

// The files of tests/fuzz/inputs/NAME: inputs that once revealed a bug.
std::vector<std::string> saved_inputs(const FuzzTarget& target);

}  // namespace millrace::testing
