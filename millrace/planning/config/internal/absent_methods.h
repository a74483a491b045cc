// RunConfig has released fields that only a method reads. A build without that method rejects
// them with Error(kUnsupported). Private to config.
#pragma once

#include "millrace/base/document.h"
#include "millrace/core/run_config.h"

namespace millrace::internal {

void reject_absent_methods(const Document& document);
void reject_absent_methods(const RunConfig& config);

}  // namespace millrace::internal
