// A convolutional spiking network of leaky integrate-and-fire neurons, of the kind that SpikePipe
// (Sanjeet, Sahoo, Parhi, 2024) trains. The architecture is our own. The first convolution's
// output is the input current at every time step, and the scores are linear in the last neurons'
// firing rates. Pooling precedes the neurons, so there are fewer of them.
#include <fmt/format.h>

#include "millrace/methods/spiking/torch/spiking_layers.h"
#include "millrace/model/builtin/size_limits.h"
#include "millrace/model/internal/classification.h"
#include "millrace/model/layers.h"
#include "millrace/model/model.h"

namespace millrace {
namespace {

struct SnnOptions {
  int64_t convolutions;
  int64_t width;
  int64_t hidden;
  int64_t time_steps;
  double decay;
  double threshold;

  LayerPtr neurons(int64_t number) const {
    return lif(fmt::format("lif{}", number), decay, threshold);
  }
};

SnnOptions read_snn_options(Reader& reader) {
  const SnnOptions options{.convolutions = bounded_count(reader, "convolutions", 2, 100, 2),
                           .width = bounded_count(reader, "width", 1, 4096, 8),
                           .hidden = bounded_count(reader, "hidden", 1, 65536, 128),
                           .time_steps = bounded_count(reader, "time_steps", 1, 1024, 4),
                           .decay = reader.quantity("decay", 0.5),
                           .threshold = reader.number("threshold", 0.5)};
  if (options.decay > 1) {
    throw reader.error("decay", fmt::format("expected 0 to 1, found {}", options.decay));
  }
  if (options.threshold <= 0) {
    throw reader.error("threshold",
                       fmt::format("expected a positive number, found {}", options.threshold));
  }
  return options;
}

}  // namespace

Model snn(ModelRequest& request) {
  const SnnOptions options = read_snn_options(request.options);
  Model model;
  model.name = "snn";
  model.input = request.input;
  model.target = {{}, at::kLong};
  model.loss = internal::classification_loss(request.options);

  // conv1 rejects an input that is not an image.
  const std::vector<int64_t>& shape = request.input.sample_shape;
  model.append(conv2d("conv1", shape.size() == 3 ? shape[0] : 1, options.width, 3, 1));
  model.append(max_pool2d("pool1", 2));
  model.append(repeat_over_time("repeat", options.time_steps));
  model.append(options.neurons(1));
  for (int64_t i = 2; i <= options.convolutions; ++i) {
    const int64_t in = i == 2 ? options.width : 2 * options.width;
    model.append(each_time_step(conv2d(fmt::format("conv{}", i), in, 2 * options.width, 3, 1)));
    if (i == 2) {
      model.append(each_time_step(max_pool2d("pool2", 2)));
    }
    model.append(options.neurons(i));
  }
  model.append(each_time_step(flatten("flatten")));
  model.append(linear("fc1", model.output().sample_shape[1], options.hidden));
  model.append(options.neurons(options.convolutions + 1));
  model.append(mean_over_time("rate"));
  model.append(linear("fc2", options.hidden, request.num_classes));
  internal::check_parameter_count(model, request.options);
  return model;
}

}  // namespace millrace
