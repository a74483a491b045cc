#include <map>
#include <string>

#include "millrace/model/passes/lowered_layer.h"

namespace millrace::internal {

// Replaces batch norm in training mode by the operators of ops/sync_batch_norm.h, which obey a
// SyncBatchNormGuard. Without a guard they call the ones that they replace.
void use_sync_batch_norm(LoweredLayer& layer) {
  static const std::map<std::string, std::string> replacements = {
      {"aten::_native_batch_norm_legit_functional", "millrace::sync_batch_norm"},
      {"aten::_native_batch_norm_legit.no_stats", "millrace::sync_batch_norm_no_stats"},
      {"aten::native_batch_norm_backward", "millrace::sync_batch_norm_backward"}};
  for (GraphNode* node : all_nodes(layer)) {
    const auto found = replacements.find(node->op);
    if (found != replacements.end() && node->arguments.at(node->arguments.size() - 3) == true) {
      node->op = found->second;
    }
  }
}

}  // namespace millrace::internal
