// Whether a run can continue from a checkpoint. Pure functions, asked before anything is measured
// or written.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "millrace/core/checkpoint.h"
#include "millrace/core/run_config.h"
#include "millrace/model/model.h"

namespace millrace {

struct IdentityDifference {
  std::string key;
  std::string before;
  std::string after;
};
// By key. Class names have the key "data.class_names", and the digest of the preprocessing has
// "data.preprocessing". A value that one side lacks is "unset".
std::vector<IdentityDifference> compare_identities(const RunIdentity& before,
                                                   const RunIdentity& after);
// "train.lr = 0.1 (was 0.05), ...", cut after a dozen.
std::string describe(const std::vector<IdentityDifference>& differences);

// The model and its options, batch, seed, training data, optimizer, and the tensors' names, shapes
// and dtypes must be the checkpoint's. Otherwise throws Error(kInvalidArgument) with every
// difference, or kBadFile for an impossible position in the data; both name `path`. Returns the
// other differences, such as layout, learning rate and epochs.
// `num_samples` is unset for a run on streams.
std::vector<IdentityDifference> check_resume(const CheckpointManifest& checkpoint,
                                             const Model& model, const TrainConfig& config,
                                             std::optional<int64_t> num_samples,
                                             const std::string& path,
                                             const RunIdentity& identity = {});

// Only the check of the tensors.
void check_tensors(const CheckpointManifest& checkpoint, const Model& model,
                   const TrainConfig& config, const std::string& path);

}  // namespace millrace
