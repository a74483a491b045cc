// The table of codecs; see registry.cc for why codec.def is read twice.
#include "millrace/planning/collective/codec.h"

#include "millrace/base/find_entry.h"
#include "millrace/core/run_config.h"
#include "millrace/planning/collective/internal/codecs.h"

namespace millrace {

const std::vector<CodecEntry>& codecs() {
  static const std::vector<CodecEntry> entries = {
#define CODEC(name, symbol, text, bytes, error, ...) \
  {name, text, bytes, error, &builtin_codecs::symbol, __VA_ARGS__},
#include "millrace/planning/collective/codec.def"
#undef CODEC
  };
  return entries;
}

const CodecEntry& find_codec(const std::string& name) {
  return find_entry(codecs(), name, "a codec");
}

std::unique_ptr<Codec> make_codec(const ParallelConfig& config) {
  return find_codec(config.codec).make(config.codec_options);
}

}  // namespace millrace
