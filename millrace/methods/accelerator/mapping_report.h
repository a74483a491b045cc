// What `millrace map` prints and draws. Every form says that its figures are simulated.
#pragma once

#include <string>

#include "millrace/base/document.h"
#include "millrace/methods/accelerator/fpdeep.h"
#include "millrace/methods/accelerator/pipeorgan.h"

namespace millrace {

struct MappingReport {
  std::string text;
  Value json;
};

// Also maps the network to shorter chains, for a table of the scaling.
MappingReport fpdeep_report(const accelerator::Network& network,
                            const accelerator::FpgaChain& chain,
                            const accelerator::FpdeepMapping& mapping);
MappingReport pipeorgan_report(const accelerator::Network& network,
                               const accelerator::PipeorganComparison& mappings);

// Each device's layers, memory and link.
std::string fpdeep_svg(const accelerator::Network& network, const accelerator::FpgaChain& chain,
                       const accelerator::FpdeepMapping& mapping);
// The placement and link loads of each pipelined segment, beside those of blocks on a plain mesh.
std::string pipeorgan_svg(const accelerator::Network& network,
                          const accelerator::PipeorganComparison& mappings);

}  // namespace millrace
