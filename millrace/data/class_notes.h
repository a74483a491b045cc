// What a run tells the user about the classes of its data.
#pragma once

#include <string>
#include <vector>

#include "millrace/data/dataset.h"

namespace millrace {

// A line with the classes and their counts, then warnings of classes without training samples and
// of names that look like two spellings of one class. Each line's length is bounded. Empty if the
// training set has no class_counts().
std::vector<std::string> class_notes(const DataSplits& data);

}  // namespace millrace
