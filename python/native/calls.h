// The arguments of a module's calls, as the parts of the extension module take them from Python.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "millrace/model/model.h"
#include "python/native/bindings.h"

namespace millrace {

// A manifest, and the inputs that get gradients.
using CallGraphs = std::pair<std::string, std::vector<std::size_t>>;

// The model only reads the tensors. Takes the GIL.
Model model_of(const CallGraphs& graphs, const py::dict& tensors);

// By microbatch and output; they stay on their device. Needs the GIL.
std::vector<Tensors> output_gradients(const std::vector<std::vector<py::object>>& given);

}  // namespace millrace
