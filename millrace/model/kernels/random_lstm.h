// An LSTM with all its arrays, for benchmarks and tests. What the passes read is random, and what
// they write starts as zero.
#pragma once

#include <cstdint>
#include <vector>

#include "millrace/base/random.h"
#include "millrace/model/kernels/lstm.h"

namespace millrace::kernels {

struct LstmSize {
  int64_t layers = 1;
  int64_t steps = 1;
  int64_t batch = 1;
  int64_t inputs = 1;  // of the first layer
  int64_t hidden = 1;
};

class RandomLstm : public Lstm {
 public:
  RandomLstm(const LstmSize& size, uint64_t seed);
  RandomLstm(const RandomLstm&) = delete;
  RandomLstm& operator=(const RandomLstm&) = delete;

 private:
  LstmLayer new_layer(int64_t inputs, int64_t hidden);
  float* zeros(int64_t count);
  float* uniform(int64_t count, double bound = 1);

  RandomKey key_;
  std::vector<std::vector<float>> arrays_;
};

}  // namespace millrace::kernels
