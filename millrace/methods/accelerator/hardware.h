// The hardware file of `millrace map`. docs/accelerators.md describes its keys.
#pragma once

#include <cstdint>
#include <variant>

#include "millrace/base/document.h"

namespace millrace::accelerator {

// FPGAs, each linked to the one before and the one after it.
struct FpgaChain {
  int devices = 1;
  int64_t multipliers = 2880;  // per device; each does one multiply-add per cycle
  int64_t clock_hz = 150'000'000;
  int64_t memory_bytes = 6'600'000;                // on each chip
  int64_t bandwidth_bytes_per_s = 31'250'000'000;  // of a link, both directions together
  int64_t element_bytes = 2;
};

// Processing elements (PEs) on a mesh, with a shared buffer between them and DRAM.
struct PeArray {
  int rows = 32;
  int columns = 32;
  int64_t multipliers = 8;       // per PE
  int64_t register_bytes = 512;  // per PE, for its inputs
  int64_t buffer_bytes = 1'048'576;
  int64_t link_bytes_per_cycle = 1;  // in each direction
  int64_t buffer_bytes_per_cycle = 1024;
  int64_t dram_bytes_per_cycle = 256;
  int express_length = 4;  // of the AMP topology's extra links; 1 is a plain mesh
  int64_t element_bytes = 1;

  int size() const { return rows * columns; }
};

using Hardware = std::variant<FpgaChain, PeArray>;

// Throws Error(kInvalidArgument) with the file and key.
Hardware hardware_from(const Document& document);

}  // namespace millrace::accelerator
