// millrace map: a model on a simulated accelerator.
#include <fmt/format.h>

#include <filesystem>
#include <utility>
#include <variant>
#include <vector>

#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/base/value_list.h"
#include "millrace/methods/accelerator/map_args.h"
#include "millrace/methods/accelerator/mapping_report.h"
#include "millrace/methods/accelerator/torch/mapping_check.h"
#include "millrace/methods/accelerator/torch/network_shapes.h"
#include "millrace/planning/config/load.h"
#include "millrace/runtime/train/workload.h"

namespace millrace::cli {
namespace {

using accelerator::Network;

struct MapResult {
  MappingReport report;
  std::string svg{};
  MappingCheck check{};
};

bool is_hardware_setting(const std::string& setting) {
  return setting.starts_with("fpga_chain.") || setting.starts_with("pe_array.");
}

accelerator::Hardware hardware_to_map(const MapArgs& args) {
  Document document = read_document(args.hardware);
  for (const std::string& setting : args.set) {
    if (is_hardware_setting(setting)) {
      apply_setting(document, setting);
    }
  }
  return accelerator::hardware_from(document);
}

Network network_to_map(const MapArgs& args) {
  std::vector<std::string> settings = args.set;
  std::erase_if(settings, is_hardware_setting);
  std::error_code unreadable;  // reading it as a file reports that
  if (!std::filesystem::is_directory(args.model, unreadable)) {
    return network_shapes(load_workload(read_run_config(args.model, settings)).model);
  }
  if (!settings.empty()) {
    throw Error(ErrorCode::kInvalidArgument,
                fmt::format("--set {}: a model folder has no settings; expected a key of "
                            "fpga_chain or pe_array",
                            in_quotes(settings.front())));
  }
  return network_shapes(read_model_folder(args.model));
}

MapResult map_to(const accelerator::FpgaChain& chain, const Network& network, const MapArgs& args) {
  const accelerator::FpdeepMapping mapping = map_fpdeep(network, chain);
  return {fpdeep_report(network, chain, mapping),
          args.output.empty() ? "" : fpdeep_svg(network, chain, mapping),
          args.verify ? check_mapping(network, mapping) : MappingCheck()};
}

MapResult map_to(const accelerator::PeArray& array, const Network& network, const MapArgs& args) {
  const accelerator::PipeorganComparison mappings(network, array);
  return {pipeorgan_report(network, mappings),
          args.output.empty() ? "" : pipeorgan_svg(network, mappings),
          args.verify ? check_mapping(network, mappings.pipeorgan) : MappingCheck()};
}

void add_uncounted_operators(const Network& network, MappingReport& report) {
  const std::vector<std::string> names(network.uncounted.begin(), network.uncounted.end());
  report.json.set("uncounted", value_list(names));
  if (!names.empty()) {
    report.text += fmt::format("\nThese figures leave out the work of: {}\n", join(names, ", "));
  }
}

void add_mapping_check(const MappingCheck& check, MappingReport& report) {
  Value value = Value::map();
  value.set("passed", Value::of(check.passed()));
  value.set("computations", Value::of(check.computations));
  value.set("skipped", Value::of(check.skipped));
  report.json.set("verification", std::move(value));
  if (check.computations == 0) {
    report.text += "\nThis mapping has no computation to verify.\n";
  } else {
    report.text += fmt::format(
        "\n{}: {} computations on real float64 tensors differ from whole layers by at most {:.1e} "
        "(tolerance {:.0e}).\n",
        check.passed() ? "Verified" : "FAILED", check.computations, check.difference,
        MappingCheck::kTolerance);
  }
  if (check.skipped > 0) {
    report.text += fmt::format("Skipped {} with a layer of over 2^24 weights.\n", check.skipped);
  }
}

}  // namespace

int run_map(const CommandArgs& parsed, Output& output) {
  const auto& args = dynamic_cast<const MapArgs&>(parsed);
  const accelerator::Hardware hardware = hardware_to_map(args);
  const Network network = network_to_map(args);
  MapResult result =
      std::visit([&](const auto& target) { return map_to(target, network, args); }, hardware);
  result.report.json.set("model", Value::of(network.name));
  add_uncounted_operators(network, result.report);
  if (args.verify) {
    add_mapping_check(result.check, result.report);
  }
  if (!args.output.empty()) {
    write_file_atomically(args.output, result.svg);
    result.report.text += fmt::format("\nWrote {}\n", args.output);
  }
  output.text(result.report.text);
  output.document(result.report.json);
  return result.check.passed() ? 0 : 1;
}

}  // namespace millrace::cli
