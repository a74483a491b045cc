// BatchSignature: the batches that a converted model takes, and how one becomes the inputs of its
// layers. Immutable; thread-safe.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "millrace/model/batch.h"
#include "millrace/model/ir/size_expression.h"
#include "millrace/model/model.h"

namespace millrace {

class CompiledGraph;

// Reads the member "dtype" of a manifest's object.
at::ScalarType read_dtype(Reader& reader);

// Convert between a batch and a list of tensors in the manifest's order, whose first is the batch's
// `input` and whose second is its `target`. The list leaves out a missing target.
Batch batch_of(Tensors tensors);
Tensors tensors_of(const Batch& batch);

class BatchSignature {
 public:
  // Reads inputs, example, guards and statistics. `constants` are by name.
  BatchSignature(Reader& manifest, const StateDict& constants);

  const std::vector<std::string>& symbols() const { return symbols_; }
  // The example's sizes for one sample.
  SymbolValues sample_sizes() const { return sample_sizes_; }
  std::vector<std::string> input_names() const;
  // Whether dimension 0 of that input is the batch.
  bool has_samples(std::size_t input) const;
  // The names of every layer's last inputs: the model's inputs, the statistics and the symbols.
  const std::vector<std::string>& value_names() const { return value_names_; }
  TensorSpecs specs() const;

  // Throws Error(kInvalidArgument), naming the input, if the batch does not fit.
  void check(const Batch& whole) const { sizes_of(tensors_of(whole)); }
  // Like check(), but skips the guards, which may depend on the number of samples.
  void check_inputs(const Batch& batch) const { bind(tensors_of(batch)); }

  // Returns `count` samples from `first` on. The result's inputs() are the tensors of specs(), and
  // its target is [count, the whole batch's samples].
  Batch microbatch(const Batch& whole, int64_t first, int64_t count) const;

  // The next five serve a batch whose rows are in several processes. Only accepts() checks guards.
  //
  // The value of each symbol, with 0 for the numbers of samples. Throws as check_inputs() does.
  std::vector<int64_t> symbols_of_rows(const Batch& rows) const;
  // Whether the model takes a batch of `whole_samples` rows with these values of the symbols.
  bool accepts(std::vector<int64_t> sizes, int64_t whole_samples) const;
  Tensors statistics_of(const Batch& rows) const;
  // Whether the whole batch's statistics are the sums of its parts' statistics.
  bool has_additive_statistics() const { return has_additive_statistics_; }
  // As microbatch(), given the whole batch's statistics.
  Batch microbatch_of_rows(const Batch& rows, const Tensors& statistics,
                           int64_t whole_samples) const;

  // Whether there is an input "attention_mask" of shape [B, a length that may vary].
  bool has_padding_mask() const;
  // The next two need that mask. `all` is the microbatch() of all samples of a batch.
  //
  // Per sample, the least length that the guards allow and that cuts off only padding: positions
  // whose mask is 0 and whose integer targets are negative.
  std::vector<int64_t> unpadded_lengths(const Batch& all) const;
  // The microbatch of these samples, cut to `length`. It keeps the statistics of the whole batch.
  Batch trimmed(const Batch& all, const std::vector<int64_t>& samples, int64_t length) const;

 private:
  struct Dimension {
    int64_t size = 0;
    int symbol = -1;  // -1: `size` is fixed
  };
  struct Input {
    std::string name;
    at::ScalarType dtype;
    std::vector<Dimension> shape;
  };
  struct Guard {
    SizeExpression holds;
    std::string text;
  };

  void read_input(Reader& reader);
  std::size_t mask_index() const;  // the number of inputs if there is no padding mask
  bool guards_hold(const std::vector<int64_t>& sizes) const;
  std::vector<int64_t> bind(const Tensors& tensors) const;
  std::vector<int64_t> sizes_of(const Tensors& tensors) const;
  Tensors as_inputs(Tensors tensors) const;
  Tensors run_statistics(const Tensors& inputs, const std::vector<int64_t>& sizes) const;
  [[noreturn]] void reject(const Input& input, const at::Tensor& found,
                           const std::vector<int64_t>& sizes) const;

  std::vector<std::string> symbols_ = {"B", "N"};
  std::vector<int64_t> sample_sizes_;
  std::vector<Input> inputs_;
  std::vector<Guard> guards_;
  std::vector<std::string> value_names_;
  std::shared_ptr<const CompiledGraph> statistics_;
  bool has_additive_statistics_ = true;
  Tensors statistics_values_;  // the constants in their places; the inputs come first
};

}  // namespace millrace
