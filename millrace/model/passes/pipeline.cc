#include "millrace/model/passes/pipeline.h"

#include <fmt/format.h>

#include <algorithm>
#include <cstdlib>

#include "millrace/base/error.h"
#include "millrace/base/text.h"
#include "millrace/model/kernels/kernel.h"
#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {

#define TARGET(target, name)
#define PASS(name, applies) void name(LoweredLayer& layer);
#define REQUIRED_PASS PASS
#include "millrace/model/passes/passes.def"

// The conditions that passes.def names.
namespace pass_conditions {

bool always(const LoweredLayer& /*layer*/) { return true; }
bool is_converted(const LoweredLayer& layer) { return layer.is_converted; }
bool mixes_samples(const LoweredLayer& layer) { return layer.mixes_samples; }
bool packs_on_devices(const LoweredLayer& layer) { return layer.packs_on_devices; }
bool has_channels_last(const LoweredLayer& layer) { return layer.has_channels_last; }

bool in_full_precision(const LoweredLayer& layer) {
  return std::ranges::count(layer.forward.nodes, "millrace::autocast", &GraphNode::op) == 0;
}

// Builtin layers keep their images channels-first. A GPU prefers channels-last in 16 bits.
bool prefers_channels_last(const LoweredLayer& layer) {
  return layer.is_converted && (layer.target == Target::kDevice ? !in_full_precision(layer)
                                                                : kernels::has_wide_vectors());
}

bool may_change_layouts(const LoweredLayer& layer) {
  return prefers_channels_last(layer) && !layer.depends_on_strides;
}

bool may_fuse_product_sums(const LoweredLayer& layer) {
  return layer.is_converted && !layer.has_chunked_loss;
}

bool may_rematerialize_inputs(const LoweredLayer& layer) {
  return layer.is_converted && !layer.has_chunked_loss && !layer.depends_on_strides;
}

}  // namespace pass_conditions

namespace {

// Reads a variable's comma-separated names. Only with `any_pass` may they be of required passes.
std::set<std::string> read_pass_names(const char* variable, bool any_pass) {
  std::set<std::string> names;
  const char* text = std::getenv(variable);
  for (const std::string& name : split(text == nullptr ? "" : text, ',')) {
    names.insert(any_pass && name == "1" ? "all" : trim(name));
  }
  std::erase_if(names, [](const std::string& name) { return name.empty() || name == "0"; });
  std::vector<std::string> allowed;
  std::set<std::string> known;
  for (const auto& [target, list] : pass_lists()) {
    for (const GraphPass& pass : list.passes) {
      if (known.insert(pass.name).second && (any_pass || !pass.is_required)) {
        allowed.emplace_back(pass.name);
      }
    }
  }
  for (const std::string& name : names) {
    if (name != "all" && !name.starts_with("convert.") && std::ranges::count(allowed, name) == 0) {
      throw Error(
          ErrorCode::kInvalidArgument,
          fmt::format("{}: the pass {} is {}; expected `all`, the converter's passes "
                      "(convert.NAME), or some of {}",
                      variable, in_quotes(name),
                      known.contains(name) ? "required" : "unknown" + did_you_mean(name, allowed),
                      join(allowed, ", ")));
    }
  }
  return names;
}

bool selects_pass(const std::set<std::string>& names, const GraphPass& pass) {
  return names.contains(pass.name) || names.contains("all");
}

void verify_at(const LoweredLayer& layer, const std::string& title, const std::string& when) {
  try {
    verify_graphs(layer);
  } catch (const Error& error) {
    throw Error(ErrorCode::kInternal,
                fmt::format("the graphs of {} are invalid {}: {}", title, when, error.message()));
  }
}

struct PassRunner {
  PassSwitches switches;
  std::string title;
  std::string latest_dump{};

  void run(std::span<const GraphPass> passes, LoweredLayer& layer) {
    for (std::size_t p = 0; p < passes.size(); ++p) {
      const GraphPass& pass = passes[p];
      if ((!pass.is_required && selects_pass(switches.disabled, pass)) || !pass.applies(layer)) {
        continue;
      }
      const std::set<LayerVariant*> known = {nullptr, layer.packed.get(), layer.chunked.get()};
      run_observed(pass, layer);
      for (LayerVariant* variant : {layer.packed.get(), layer.chunked.get()}) {
        if (!known.contains(variant)) {
          PassRunner runner{switches, fmt::format("{} (variant of {})", title, pass.name)};
          runner.observe(pass, layer, variant->layer);
          runner.run(passes.subspan(p + 1), variant->layer);
        }
      }
    }
  }

  void run_observed(const GraphPass& pass, LoweredLayer& layer) {
    const bool observes = switches.verify || selects_pass(switches.dumped, pass);
    const LoweredLayer before = observes ? layer : LoweredLayer();
    pass.run(layer);
    if (observes && before != layer) {
      observe(pass, before, layer);
    }
  }

  // Dumps and verifies a change. The state before it is dumped too, unless it just was.
  void observe(const GraphPass& pass, const LoweredLayer& before, const LoweredLayer& after) {
    if (selects_pass(switches.dumped, pass)) {
      const std::string first = dump_graphs(before);
      const std::string second = dump_graphs(after);
      const auto section = [&](const char* when, const std::string& text) {
        return fmt::format("=== {} {}: {}\n{}", when, pass.name, title, text);
      };
      if (first != second) {  // in one call, because other ranks print too
        fmt::print(stderr, "{}{}", first == latest_dump ? "" : section("before", first),
                   section("after", second));
        latest_dump = second;
      }
    }
    if (switches.verify) {
      verify_at(after, title, "after the pass " + in_quotes(pass.name));
    }
  }
};

}  // namespace

const std::map<Target, PassList>& pass_lists() {
  static const std::map<Target, PassList> all = [] {
    std::map<Target, PassList> lists;
    std::vector<GraphPass>* passes = nullptr;
#define TARGET(target, name) passes = &(lists[Target::target] = PassList{name}).passes;
#define PASS(name, applies) passes->push_back({#name, &pass_conditions::applies, &name, false});
#define REQUIRED_PASS(name, applies) PASS(name, applies) passes->back().is_required = true;
#include "millrace/model/passes/passes.def"
    return lists;
  }();
  return all;
}

PassSwitches read_pass_switches() {
  const char* given = std::getenv("MILLRACE_VERIFY_PASSES");
  const std::string verify = given == nullptr ? "" : given;
  if (!verify.empty() && verify != "0" && verify != "1") {
    throw Error(ErrorCode::kInvalidArgument,
                "MILLRACE_VERIFY_PASSES: expected 0 or 1, found " + in_quotes(verify));
  }
  return {read_pass_names("MILLRACE_DISABLE_PASSES", /*any_pass=*/false),
          read_pass_names("MILLRACE_DUMP_PASSES", /*any_pass=*/true), verify == "1"};
}

void run_passes(std::span<const GraphPass> passes, LoweredLayer& layer, const std::string& title) {
  PassRunner runner{read_pass_switches(), title};
  if (runner.switches.verify) {
    verify_at(layer, title, "before the first pass");
  }
  runner.run(passes, layer);
}

}  // namespace millrace::internal
