// How a method adds keys to run.toml. Its method.def has a KEY line for each key (see keys.def) and
// CONFIG_HOOKS(symbol), which names an `extern const ConfigHooks` outside the method's torch/.
//
// Most methods need only `read_train`. It reads the table [train.NAME] and stores it, with its
// defaults, in TrainConfig::method_options, which is saved with the run:
//
//   void read_toy(Reader& train, TrainConfig& config) {
//     if (train.raw("toy") != nullptr) {
//       Reader toy = train.object("toy");
//       Value& options = config.method_options.set("toy", Value::map());
//       options.set("scale", Value::of(toy.quantity("scale", 2)));
//       toy.finish();
//     }
//   }
//   extern const ConfigHooks toy_config_hooks = {.read_train = read_toy};
//
// ParallelConfig and RunConfig have `method_options` too, for keys of [parallel] and for top-level
// tables.
#pragma once

#include <string>
#include <vector>

#include "millrace/base/document.h"
#include "millrace/core/run_config.h"

namespace millrace {

// Every member is optional. Hooks run for every configuration, whether or not it uses their method,
// and reject a key with Reader::error(). The first five run in this order.
struct ConfigHooks {
  // Reads the method's keys of [parallel], if the file has that table.
  void (*read_parallel)(Reader& parallel, ParallelConfig& config) = nullptr;
  // Reads its top-level tables, completes [parallel] and sets the defaults of [train].
  void (*before_train)(Reader& root, RunConfig& config) = nullptr;
  // Reads its keys of [train], if the file has that table.
  void (*read_train)(Reader& train, TrainConfig& config) = nullptr;
  // Sets what follows from [model] and the tables above.
  void (*after_model)(Reader& root, RunConfig& config) = nullptr;
  // Runs with the checks of load.h, which a saved run skips. It may also throw an Error that has
  // only a key, "table.key"; file and line are then added.
  void (*check)(Reader& root, const RunConfig& config) = nullptr;

  // Whether the batch is all of the data, so that train.batch is neither checked nor written.
  bool (*is_full_batch)(const RunConfig& config) = nullptr;

  // Copies into `open` the method's settings that still allow workers = "auto".
  void (*copy_open_settings)(const ParallelConfig& config, ParallelConfig& open) = nullptr;
  const char* open_settings_text = nullptr;  // names them in an error
};

// In the order of methods.def.
const std::vector<ConfigHooks>& config_hooks();

// Calls one hook of every method that has it.
template <typename Hook, typename... Args>
void run_config_hooks(Hook ConfigHooks::*hook, Args&... args) {
  for (const ConfigHooks& method : config_hooks()) {
    if (method.*hook != nullptr) {
      (method.*hook)(args...);
    }
  }
}

}  // namespace millrace
