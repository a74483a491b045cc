// Checks that an artifact equals what is read from its own document.
#pragma once

#include <string>

#include "millrace/base/document.h"
#include "millrace/base/error.h"

namespace millrace::testing {

template <typename Artifact>
void check_round_trip(const Artifact& artifact, Artifact (*read)(const Document&)) {
  try {
    MILLRACE_CHECK(read({"copy.json", to_value(artifact)}) == artifact);
  } catch (const Error& error) {
    throw Error(ErrorCode::kInternal, std::string("the copy differs: ") + error.what());
  }
}

}  // namespace millrace::testing
