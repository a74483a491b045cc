#include "millrace/methods/fusion/torch/fuse_layers.h"

#include <fmt/format.h>

#include <algorithm>
#include <functional>
#include <map>
#include <utility>

#include "millrace/base/text.h"
#include "millrace/methods/fusion/torch/merged_graphs.h"

namespace millrace {
namespace {

struct FusedRange {
  int first = 0;
  int last = 0;
};

[[noreturn]] void reject_fusion(const std::string& message) {
  throw Error(ErrorCode::kInvalidArgument, message).at_key("train.fusion.layers");
}

FusedRange parse_fused_range(const std::string& text, const std::vector<std::string>& names) {
  const std::size_t dots = text.find("..");
  const auto index_of = [&](const std::string& name, int omitted) {
    if (name.empty() && dots != std::string::npos) {
      return omitted;
    }
    const auto found = std::ranges::find(names, name);
    if (found == names.end()) {
      reject_fusion(fmt::format("the model has no layer {}; its layers are {}", in_quotes(name),
                                join(names, ", ")));
    }
    return static_cast<int>(found - names.begin());
  };
  const FusedRange range{index_of(text.substr(0, dots), 0),
                         index_of(dots == std::string::npos ? text : text.substr(dots + 2),
                                  static_cast<int>(names.size()) - 1)};
  if (range.first > range.last) {
    reject_fusion(in_quotes(text) + " ends before it begins");
  }
  return range;
}

const LayerDefinition& fusable_definition(const Layer& layer) {
  const auto* graphs = dynamic_cast<const GraphLayer*>(&layer);
  if (graphs == nullptr) {
    reject_fusion(fmt::format("layer {} ({}) has no operator graph, so fusion cannot rewrite it",
                              in_quotes(layer.name()), layer.kind()));
  }
  return graphs->definition();
}

void check_fused_outputs(const Model& model, FusedRange range) {
  for (int l = range.last + 1; l < std::ssize(model.layers); ++l) {
    for (const int from : model.inputs_of(l)) {
      if (from >= range.first && from < range.last) {
        reject_fusion(
            fmt::format("{0} reads the output of {1}; end the range at {1} or include {0}",
                        in_quotes(model.layers[l]->name()), in_quotes(model.layers[from]->name())));
      }
    }
  }
}

// Replaces one range of a model's layers.
class RangeFusion {
 public:
  RangeFusion(Model& model, FusedRange range)
      : model_(model), range_(range), specs_(layer_outputs(model)) {
    fused_.name = model.layers[range.first]->name();
    if (range.first < range.last) {
      fused_.name += ".." + model.layers[range.last]->name();
    }
    fused_.kind = model.converted == nullptr ? "fused" : "converted";
    fused_.prefixes_tensor_names = false;
    fused_.joins_kept = true;
  }

  void run(int64_t wavefront_steps) {
    number_tensors();
    double flops = 0;
    for (int l = range_.first; l <= range_.last; ++l) {
      add_member(l);
      flops += model_.layers[l]->forward_flops(layer_inputs(model_, specs_, l));
    }
    for (MergedMember& member : merge_.members) {
      for (const BorrowedParameter& borrowed : member.definition.borrowed) {
        member.weights.push_back(weight_of(borrowed));
      }
    }
    merge_.num_weights = weights_.size();
    merge_.wavefront_steps = wavefront_steps;
    fused_.flops = [flops](const TensorSpecs&) { return flops; };
    fused_.outputs = [specs = specs_[range_.last]](const Layer&, const TensorSpecs&) {
      return specs;
    };
    fused_.graphs = [merge = merge_](std::size_t) { return merged_graphs(merge); };
    redirect_borrowers();
    replace_layers();
  }

 private:
  void number_tensors() {
    std::size_t next = 0;
    const auto number = [&](int producer) {
      const std::size_t count =
          producer == kModelInput ? model_.input_specs().size() : specs_[producer].size();
      for (std::size_t k = 0; k < count; ++k) {
        tensors_[producer].push_back(next++);
      }
    };
    for (int l = range_.first; l <= range_.last; ++l) {
      for (const int from : model_.inputs_of(l)) {
        if (from < range_.first && !tensors_.contains(from)) {
          producers_.push_back(from);
          number(from);
        }
      }
    }
    fused_.num_inputs = merge_.num_inputs = next;
    for (std::size_t input = 0; input < next; ++input) {
      fused_.host_inputs.insert(input);  // until a member reads it on the device
    }
    for (int l = range_.first; l <= range_.last; ++l) {
      number(l);
    }
  }

  void add_member(int index) {
    const Layer& layer = *model_.layers[index];
    MergedMember member{.definition = fusable_definition(layer), .outputs = tensors_.at(index)};
    for (const int from : model_.inputs_of(index)) {
      for (const std::size_t tensor : tensors_.at(from)) {
        if (!layer.reads_on_host(member.inputs.size())) {
          fused_.host_inputs.erase(tensor);
        }
        member.inputs.push_back(tensor);
      }
    }
    for (ParameterSpec& parameter : layer.parameters()) {
      member.weights.push_back(fused_.parameters.size());
      weights_[{layer.name(), parameter.name}] = member.weights.back();
      parameter.name = layer.tensor_name(parameter.name);
      fused_.parameters.push_back(std::move(parameter));
    }
    const bool has_weights = !member.weights.empty() || !layer.borrowed().empty();
    fused_.joins_kept = fused_.joins_kept && (layer.joins_kept() || !has_weights);
    fused_.mixes_samples = fused_.mixes_samples || layer.mixes_samples();
    if (!layer.buffers().empty()) {
      adopt_buffers(layer, member.definition);
    }
    merge_.members.push_back(std::move(member));
  }

  // Operators find their layer's buffers and accumulators by position.
  void adopt_buffers(const Layer& layer, const LayerDefinition& definition) {
    if (!fused_.buffers.empty()) {
      reject_fusion(fmt::format("only one layer of {} may have buffers; start a new range at {}",
                                in_quotes(fused_.name), in_quotes(layer.name())));
    }
    fused_.buffers = definition.buffers;
    for (BufferSpec& buffer : fused_.buffers) {
      buffer.name = layer.tensor_name(buffer.name);
    }
    fused_.accumulators = definition.accumulators;
    fused_.commit = definition.commit;
  }

  std::size_t weight_of(const BorrowedParameter& borrowed) {
    const auto [entry, is_new] =
        weights_.emplace(std::pair(borrowed.layer, borrowed.name), weights_.size());
    if (is_new) {
      fused_.borrowed.push_back(borrowed);
    }
    return entry->second;
  }

  void redirect_borrowers() {
    for (int l = range_.last + 1; l < std::ssize(model_.layers); ++l) {
      std::vector<BorrowedParameter> all = model_.layers[l]->borrowed();
      bool changed = false;
      for (BorrowedParameter& borrowed : all) {
        const auto found = weights_.find({borrowed.layer, borrowed.name});
        if (found != weights_.end() && found->second < fused_.parameters.size()) {
          borrowed.layer = fused_.name;
          borrowed.name = fused_.parameters[found->second].name;
          changed = true;
        }
      }
      if (changed) {
        LayerDefinition definition = fusable_definition(*model_.layers[l]);
        definition.borrowed = std::move(all);
        model_.layers[l] = make_graph_layer(std::move(definition));
      }
    }
  }

  void replace_layers() {
    std::vector<std::vector<int>> inputs;
    for (int l = 0; l < std::ssize(model_.layers); ++l) {
      if (l <= range_.first || l > range_.last) {
        for (int& from : inputs.emplace_back(model_.inputs_of(l))) {
          from -= from >= range_.last ? range_.last - range_.first : 0;
        }
      }
    }
    inputs[range_.first] = producers_;
    model_.inputs = std::move(inputs);
    model_.layers.erase(model_.layers.begin() + range_.first, model_.layers.begin() + range_.last);
    model_.layers[range_.first] = make_graph_layer(fused_);
  }

  Model& model_;
  FusedRange range_;
  std::vector<TensorSpecs> specs_;
  LayerDefinition fused_;
  GraphMerge merge_;
  std::vector<int> producers_;                       // of the fused layer's inputs
  std::map<int, std::vector<std::size_t>> tensors_;  // their numbers in `merge_`, by producer
  std::map<std::pair<std::string, std::string>, std::size_t> weights_;  // by owner and name
};

}  // namespace

void fuse_layers(Model& model, const FusionConfig& config) {
  check_model(model);
  const std::vector<std::string> names = model.layer_names();
  std::vector<FusedRange> ranges;
  for (const std::string& text : config.layers) {
    ranges.push_back(parse_fused_range(text, names));
    check_fused_outputs(model, ranges.back());
  }
  // The last range comes first, so that the indices of the others stay valid.
  std::ranges::sort(ranges, std::greater<>(), &FusedRange::first);
  for (std::size_t r = 0; r < ranges.size(); ++r) {
    if (r > 0 && ranges[r].last >= ranges[r - 1].first) {
      reject_fusion(
          fmt::format("layer {} is in two ranges", in_quotes(names[ranges[r - 1].first])));
    }
    RangeFusion(model, ranges[r]).run(config.wavefront_steps);
  }
}

}  // namespace millrace
