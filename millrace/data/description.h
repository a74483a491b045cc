// What checkpoints and exports record of a run's data: shapes, class names and the fitted
// preprocessing, as JSON (docs/predict.md).
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string>

#include "millrace/data/dataset.h"

namespace millrace {

// `name` is that of the DataEntry. Empty if the dataset has no preprocessor.
std::string describe_dataset(const std::string& name, const Dataset& train);

// Null if the dataset's entry has no `restore`.
std::unique_ptr<Preprocessor> restore_preprocessor(const Document& description);

using LoadSamples = std::function<DataSplits(const Preprocessor&)>;

// The described training set of `size` samples, or null as above. It opens no data file unless it
// is asked about its samples, and then calls `load` once. Also null if the preprocessor's
// description has "needs_data": true, because the model reads the data itself to predict.
std::unique_ptr<Dataset> restore_dataset(const Document& description, int64_t size,
                                         LoadSamples load);

}  // namespace millrace
