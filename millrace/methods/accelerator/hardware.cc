#include "millrace/methods/accelerator/hardware.h"

#include "millrace/core/limits.h"

namespace millrace::accelerator {
namespace {

// `value` holds the default.
template <typename Count>
void read_hardware_key(Reader& reader, const char* key, Count& value,
                       int64_t most = 1'000'000'000'000'000) {
  value = static_cast<Count>(bounded_count(reader, key, 1, most, value));
}

FpgaChain read_fpga_chain(Reader reader) {
  FpgaChain chain;
  chain.devices = static_cast<int>(bounded_count(reader, "devices", 1, 1024));
  read_hardware_key(reader, "multipliers", chain.multipliers);
  read_hardware_key(reader, "clock_hz", chain.clock_hz);
  read_hardware_key(reader, "memory_bytes", chain.memory_bytes);
  read_hardware_key(reader, "bandwidth_bytes_per_s", chain.bandwidth_bytes_per_s);
  read_hardware_key(reader, "element_bytes", chain.element_bytes, 8);
  reader.finish();
  return chain;
}

PeArray read_pe_array(Reader reader) {
  constexpr int64_t kLongestSide = 64;
  PeArray array;
  read_hardware_key(reader, "rows", array.rows, kLongestSide);
  read_hardware_key(reader, "columns", array.columns, kLongestSide);
  read_hardware_key(reader, "multipliers", array.multipliers);
  read_hardware_key(reader, "register_bytes", array.register_bytes);
  read_hardware_key(reader, "buffer_bytes", array.buffer_bytes);
  read_hardware_key(reader, "link_bytes_per_cycle", array.link_bytes_per_cycle);
  read_hardware_key(reader, "buffer_bytes_per_cycle", array.buffer_bytes_per_cycle);
  read_hardware_key(reader, "dram_bytes_per_cycle", array.dram_bytes_per_cycle);
  read_hardware_key(reader, "express_length", array.express_length, kLongestSide);
  read_hardware_key(reader, "element_bytes", array.element_bytes, 8);
  reader.finish();
  return array;
}

}  // namespace

Hardware hardware_from(const Document& document) {
  Reader reader(document);
  const bool is_chain = reader.has("fpga_chain");
  if (is_chain == reader.has("pe_array")) {
    throw reader.error("",
                       "expected one table: [fpga_chain] for FPDeep or [pe_array] for PipeOrgan");
  }
  const Hardware hardware = is_chain ? Hardware(read_fpga_chain(reader.object("fpga_chain")))
                                     : Hardware(read_pe_array(reader.object("pe_array")));
  reader.finish();
  return hardware;
}

}  // namespace millrace::accelerator
