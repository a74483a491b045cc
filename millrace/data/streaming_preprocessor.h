// A Preprocessor for files with any number of samples, which need not fit in memory at once.
#pragma once

#include <cstdint>
#include <functional>
#include <string>

#include "millrace/base/text_file.h"
#include "millrace/data/dataset.h"

namespace millrace {

class StreamingPreprocessor : public Preprocessor {
 public:
  // Passes the samples of read() to `visit`, `part_samples` at a time or all at once. The last part
  // may be shorter, and has the notes. The file is text in `encoding`.
  virtual void read_parts(const std::string& file, const TextEncoding& encoding,
                          int64_t part_samples,
                          const std::function<void(InputSamples)>& visit) const = 0;
};

}  // namespace millrace
