// The hardware files of `millrace map`.
#include <cmath>
#include <variant>

#include "millrace/base/document.h"
#include "millrace/base/error.h"
#include "millrace/methods/accelerator/fpdeep.h"
#include "millrace/methods/accelerator/pipeorgan.h"
#include "tests/fuzz/target.h"

namespace millrace::testing {
namespace {

void parse_hardware(const std::string& input) {
  const accelerator::Hardware hardware = accelerator::hardware_from(parse_toml(input, "a.toml"));
  const accelerator::FeatureMap map{2, 8, 8};
  const accelerator::Network network{"pair",
                                     {{.name = "a", .input = map, .output = map},
                                      {.name = "b", .input = map, .output = map, .source = 0}}};
  const auto* chain = std::get_if<accelerator::FpgaChain>(&hardware);
  const double time =
      chain != nullptr ? map_fpdeep(network, *chain).period_s()
                       : map_pipeorgan(network, std::get<accelerator::PeArray>(hardware)).cycles();
  MILLRACE_CHECK(std::isfinite(time) && time > 0);
}

}  // namespace

std::vector<FuzzTarget> hardware_targets() {
  return {{"hardware", parse_hardware, [] { return files_below("examples/hardware"); }}};
}

}  // namespace millrace::testing
