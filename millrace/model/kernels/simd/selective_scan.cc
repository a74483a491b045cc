// Each vector lane takes one channel through all tokens. The backward pass repeats the forward pass
// for one vector of channels, and keeps only their states.
#include "millrace/model/kernels/scan.h"
#include "millrace/model/kernels/simd/math.h"
#include "millrace/model/kernels/subnormals.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

constexpr int64_t kPrefetchedTokens = 4;  // a token's row is usually in another page

// Up to kLanes neighbouring channels of one sample.
struct ScanChannels {
  const SelectiveScan& s;
  int64_t sample;
  int64_t first;
  int64_t count;

  int64_t place(int64_t token) const { return (sample * s.tokens + token) * s.channels + first; }
  int64_t place_in_state(int64_t n) const { return (sample * s.width + n) * s.channels + first; }
  int64_t first_of_key(int64_t token) const { return (sample * s.tokens + token) * s.width; }
  Vector rate(int64_t n) const { return load(s.rate + n * s.channels + first, count); }

  // Loads a token's channels. `direction` says which tokens come next.
  Vector read(const float* array, int64_t token, int64_t direction) const {
    const int64_t ahead =
        std::clamp<int64_t>(token + direction * kPrefetchedTokens, 0, s.tokens - 1);
    __builtin_prefetch(array + place(ahead));
    return load(array + place(token), count);
  }

  // Computes the states after a token from those before it, and returns its output.
  Vector advance(int64_t token, const float* before, float* after) const {
    const Vector step = read(s.step, token, 1);
    const Vector value = read(s.value, token, 1);
    const float* key = s.key + first_of_key(token);
    const float* query = s.query + first_of_key(token);
    Vector output{};
    for (int64_t n = 0; n < s.width; ++n) {
      const Vector state = exp(step * rate(n)) * load(before + n * kLanes) + value * key[n];
      store(after + n * kLanes, state);
      output += state * query[n];
    }
    return output;
  }
};

template <typename Visit>
void for_scan_channels(const SelectiveScan& scan, WorkRange range, const Visit& visit) {
  [[maybe_unused]] const SubnormalsAsZero flushed;
  for (int64_t sample = 0; sample < scan.batch; ++sample) {
    for (int64_t first = range.first; first < range.end(); first += kLanes) {
      visit(ScanChannels{scan, sample, first, std::min(kLanes, range.end() - first)});
    }
  }
}

// Takes a token's states and their gradient, which it replaces by that of the states before. Adds
// the token's term to `of_rates`.
void differentiate_token(const ScanChannels& own, int64_t token, const float* states,
                         const SelectiveScanGradients& gradients, float* of_states,
                         float* of_rates) {
  const SelectiveScan& s = own.s;
  const Vector step = own.read(s.step, token, -1);
  const Vector value = own.read(s.value, token, -1);
  const Vector given = own.read(gradients.output, token, -1);
  const float* before = states - s.width * kLanes;
  Vector of_value{};
  Vector of_step{};
  for (int64_t n = 0; n < s.width; ++n) {
    const int64_t index = own.first_of_key(token) + n;
    const Vector gradient = load(of_states + n * kLanes) + given * s.query[index];
    gradients.query[index] += sum_of_lanes(load(states + n * kLanes) * given);
    gradients.key[index] += sum_of_lanes(gradient * value);
    of_value += gradient * s.key[index];
    const Vector earlier = gradient * exp(step * own.rate(n));
    const Vector of_exponent = earlier * load(before + n * kLanes);
    of_step += of_exponent * own.rate(n);
    store(of_rates + n * kLanes, load(of_rates + n * kLanes) + of_exponent * step);
    store(of_states + n * kLanes, earlier);
  }
  store(gradients.value + own.place(token), of_value, own.count);
  store(gradients.step + own.place(token), of_step, own.count);
}

}  // namespace

void selective_scan_forward(const SelectiveScan& scan, float* output, float* final_state,
                            WorkRange range) {
  const Scratch memory(scan.width * kLanes);
  float* states = memory.data();
  for_scan_channels(scan, range, [&](const ScanChannels& own) {
    std::fill_n(states, scan.width * kLanes, 0.0F);
    for (int64_t t = 0; t < scan.tokens; ++t) {
      store(output + own.place(t), own.advance(t, states, states), own.count);
    }
    for (int64_t n = 0; n < scan.width; ++n) {
      store(final_state + own.place_in_state(n), load(states + n * kLanes), own.count);
    }
  });
}

void selective_scan_backward(const SelectiveScan& scan, const SelectiveScanGradients& gradients,
                             WorkRange range) {
  const int64_t size = scan.width * kLanes;
  const Scratch states((scan.tokens + 1) * size);
  const Scratch of_states(size);
  const Scratch of_rates(size);
  std::fill_n(states.data(), size, 0.0F);
  for_scan_channels(scan, range, [&](const ScanChannels& own) {
    for (int64_t t = 0; t < scan.tokens; ++t) {
      own.advance(t, states.data() + t * size, states.data() + (t + 1) * size);
    }
    std::fill_n(of_rates.data(), size, 0.0F);
    for (int64_t n = 0; n < scan.width; ++n) {
      store(of_states.data() + n * kLanes,
            load(gradients.final_state + own.place_in_state(n), own.count));
    }
    for (int64_t t = scan.tokens - 1; t >= 0; --t) {
      differentiate_token(own, t, states.data() + (t + 1) * size, gradients, of_states.data(),
                          of_rates.data());
    }
    for (int64_t n = 0; n < scan.width; ++n) {
      float* sum = gradients.rate + n * scan.channels + own.first;
      store(sum, load(sum, own.count) + load(of_rates.data() + n * kLanes), own.count);
    }
  });
}

}  // namespace millrace::kernels::MILLRACE_TARGET
