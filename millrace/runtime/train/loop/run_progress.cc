#include "millrace/runtime/train/loop/run_progress.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <optional>

#include "millrace/base/text.h"
#include "millrace/runtime/stage/failure.h"

namespace millrace {

void RunProgress::advance(int64_t steps) {
  position_.step += steps;
  position_.step_in_epoch += steps;
  if (!streamed()) {
    position_.epoch = position_.step / position_.steps_per_epoch;
    position_.step_in_epoch = position_.step % position_.steps_per_epoch;
  }
}

void RunProgress::count_single_step() {
  if (streamed()) {
    ++position_.step;
  } else {
    advance(1);
  }
}

void RunProgress::end_stream_epoch() {
  ++position_.epoch;
  position_.step_in_epoch = 0;
}

void RunProgress::set_steps_per_epoch(int64_t steps) {
  position_.steps_per_epoch = steps;
  total_steps_ =
      streamed() ? run_.config.train.max_steps.value_or(0) : total_steps(run_.config.train, steps);
}

void RunProgress::set_stream_length(int64_t length) {
  position_.steps_per_epoch = length;
  if (length > 0) {
    const int64_t last = position_.step + (target_.last_epoch() - position_.epoch) * length -
                         position_.step_in_epoch;
    total_steps_ = std::min(run_.config.train.max_steps.value_or(last), last);
  }
}

// The length of a stream is only an estimate.
bool RunProgress::reached_last_step() const {
  const std::optional<int64_t> last = streamed() ? run_.config.train.max_steps : total_steps_;
  return last && position_.step >= *last;
}

bool RunProgress::is_finished(const EpochStreams* streams) const {
  return reached_last_step() ||
         (streams != nullptr && position_.epoch >= target_.last_epoch_of(*streams, position_));
}

bool RunProgress::is_due(int64_t epochs) const {
  return epochs > 0 && position_.step_in_epoch == 0 && position_.epoch % epochs == 0;
}

LrSchedule RunProgress::lr_schedule() const {
  TrainConfig config = run_.config.train;
  if (position_.steps_per_epoch > 0) {
    config.epochs = streamed() ? target_.last_epoch() : config.epochs;
    return {config, position_.steps_per_epoch};
  }
  if (config.lr_schedule != "constant" && (!config.max_steps || config.lr_schedule == "step")) {
    throw RecoverableError(
        Error(ErrorCode::kInvalidArgument,
              fmt::format("lr_schedule {} needs the length of the run; use data that has a "
                          "length, or set max_steps",
                          in_quotes(config.lr_schedule)))
            .at_key("train.lr_schedule"));
  }
  config.epochs = 1;
  return {config, config.max_steps.value_or(std::numeric_limits<int32_t>::max())};
}

}  // namespace millrace
