#include "millrace/model/kernels/pointwise.h"

#include <type_traits>

#include "millrace/model/kernels/simd/float_formats.h"
#include "millrace/model/kernels/simd/math.h"

namespace millrace::kernels::MILLRACE_TARGET {
namespace {

constexpr int64_t kPointwiseChunk = 512;

// The tanh approximation of GELU is x sigmoid(kGeluLinear x + kGeluCubic x^3).
constexpr float kGeluLinear = 2 * 0.7978845608028654;
constexpr float kGeluCubic = 2 * 0.7978845608028654 * 0.044715;

Vector tanh_gelu_gate(Vector x) { return sigmoid(x * (kGeluLinear + kGeluCubic * (x * x))); }

Vector tanh_gelu_slope(Vector x) {
  const Vector gate = tanh_gelu_gate(x);
  return gate + x * gate * (1.0F - gate) * (kGeluLinear + 3 * kGeluCubic * (x * x));
}

Vector gelu_slope(Vector x) {
  const auto [below, density] = standard_normal(x);
  return below + x * density;
}

Vector silu_slope(Vector x) {
  const Vector gate = sigmoid(x);
  return gate * (1.0F + x * (1.0F - gate));
}

// One operation on whole vectors. There is no second loop for a remainder, which the compiler might
// round differently.
struct ChunkOperation {
  const float* a;
  const float* b;
  const float* c;
  float* out;
  int64_t count;

  template <typename Function>
  [[gnu::flatten]] void operator()(Function function) const {
#pragma GCC unroll 4
    for (int64_t i = 0; i < count; i += kLanes) {
      if constexpr (std::is_invocable_v<Function, Vector>) {
        store(out + i, function(load(a + i)));
      } else if constexpr (std::is_invocable_v<Function, Vector, Vector>) {
        store(out + i, function(load(a + i), load(b + i)));
      } else {
        store(out + i, function(load(a + i), load(b + i), load(c + i)));
      }
    }
  }
};

void compute_chunk(PointwiseOp op, ChunkOperation each) {
  switch (op) {
    case PointwiseOp::kCopy:
      return each([](Vector a) { return a; });
    case PointwiseOp::kNegate:
      return each([](Vector a) { return -a; });
    case PointwiseOp::kAdd:
      return each([](Vector a, Vector b) { return a + b; });
    case PointwiseOp::kSubtract:
      return each([](Vector a, Vector b) { return a - b; });
    case PointwiseOp::kMultiply:
      return each([](Vector a, Vector b) { return a * b; });
    case PointwiseOp::kDivide:
      return each([](Vector a, Vector b) { return a / b; });
    case PointwiseOp::kCube:
      return each([](Vector a) { return a * a * a; });
    case PointwiseOp::kLess:
      return each([](Vector a, Vector b) { return a < b ? broadcast(1) : Vector{}; });
    case PointwiseOp::kLessEqual:
      return each([](Vector a, Vector b) { return a <= b ? broadcast(1) : Vector{}; });
    case PointwiseOp::kEqual:
      return each([](Vector a, Vector b) { return a == b ? broadcast(1) : Vector{}; });
    case PointwiseOp::kNot:
      return each([](Vector a) { return 1.0F - a; });
    case PointwiseOp::kSelect:
      return each([](Vector a, Vector b, Vector c) { return a != 0 ? b : c; });
    case PointwiseOp::kRelu:
      return each([](Vector a) { return maximum(Vector{}, a); });
    case PointwiseOp::kThresholdBackward:
      return each([](Vector a, Vector b, Vector c) { return b <= c ? Vector{} : a; });
    case PointwiseOp::kTanh:
      return each([](Vector a) { return tanh(a); });
    case PointwiseOp::kTanhBackward:
      return each([](Vector a, Vector b) { return a * (1.0F - b * b); });
    case PointwiseOp::kSigmoid:
      return each([](Vector a) { return sigmoid(a); });
    case PointwiseOp::kSigmoidBackward:
      return each([](Vector a, Vector b) { return a * (1.0F - b) * b; });
    case PointwiseOp::kSilu:
      return each([](Vector a) { return a / (1.0F + exp(-a)); });
    case PointwiseOp::kSiluBackward:
      return each([](Vector a, Vector b) { return a * silu_slope(b); });
    case PointwiseOp::kGelu:
      return each([](Vector a) { return a * standard_normal(a).below; });
    case PointwiseOp::kGeluBackward:
      return each([](Vector a, Vector b) { return a * gelu_slope(b); });
    case PointwiseOp::kTanhGelu:
      return each([](Vector a) { return a * tanh_gelu_gate(a); });
    case PointwiseOp::kTanhGeluBackward:
      return each([](Vector a, Vector b) { return a * tanh_gelu_slope(b); });
    case PointwiseOp::kExp:
      return each([](Vector a) { return exp_of_any(a); });
  }
}

void round_chunk(FloatFormat format, ChunkOperation each) {
  if (format == FloatFormat::kBfloat16) {
    each([](Vector a) { return round_to(FloatFormat::kBfloat16, a); });
  } else if (format == FloatFormat::kFloat16) {
    each([](Vector a) { return round_to(FloatFormat::kFloat16, a); });
  }
}

// Combines a chunk's elements with four independent partial results.
template <typename Combine>
[[gnu::flatten]] float reduce_chunk(const float* chunk, int64_t count, float neutral,
                                    Combine combine) {
  Vector parts[] = {broadcast(neutral), broadcast(neutral), broadcast(neutral), broadcast(neutral)};
  int64_t j = 0;
  for (; j + 4 * kLanes <= count; j += 4 * kLanes) {
#pragma GCC unroll 4
    for (int64_t p = 0; p < 4; ++p) {
      parts[p] = combine(parts[p], load(chunk + j + p * kLanes));
    }
  }
  for (; j < count; j += kLanes) {
    const IntVector is_inside = lane_numbers() < static_cast<int32_t>(count - j);
    parts[0] = combine(parts[0], is_inside ? load(chunk + j, count - j) : broadcast(neutral));
  }
  return across_lanes(combine(combine(parts[0], parts[1]), combine(parts[2], parts[3])),
                      combine)[0];
}

// Returns the reduction of a row's earlier elements, which is `before`, and of this chunk.
double reduce(ReductionOp op, double before, const float* chunk, int64_t count) {
  if (op == ReductionOp::kSum) {
    return before + reduce_chunk(chunk, count, 0, [](Vector a, Vector b) { return a + b; });
  }
  // NOLINTNEXTLINE(misc-redundant-expression): it keeps NaN
  const auto larger = [](Vector a, Vector b) { return a != a ? a : maximum(a, b); };
  return reduce_chunk(chunk, count, static_cast<float>(before), larger);
}

template <typename Element>
void copy_strided(const Element* from, int64_t stride, int64_t count, float* out) {
  if (stride == 0) {
    std::fill_n(out, count, static_cast<float>(*from));
  } else if (stride == 1) {
    std::copy_n(from, count, out);
  } else {
    for (int64_t i = 0; i < count; ++i) {
      out[i] = static_cast<float>(from[i * stride]);
    }
  }
}

void widen_strided(FloatFormat format, const uint16_t* from, int64_t stride, int64_t count,
                   float* out) {
  uint16_t gathered[kPointwiseChunk];
  if (stride != 1) {
    for (int64_t i = 0; i < count; ++i) {
      gathered[i] = from[i * stride];
    }
    from = gathered;
  }
  widen(format, from, 0, count, out);
}

void gather_chunk(const StridedArray& array, FloatFormat format, int64_t first, int64_t count,
                  float* out) {
  const StridedArray::Extent inner = array.extents.front();
  for (int64_t done = 0; done < count;) {
    int64_t offset = 0;
    int64_t rest = first + done;
    for (const StridedArray::Extent extent : array.extents) {
      offset += rest % extent.size * extent.stride;
      rest /= extent.size;
    }
    const int64_t size = std::min(count - done, inner.size - (first + done) % inner.size);
    const auto* numbers = std::get_if<const void*>(&array.data);
    if (numbers == nullptr) {  // as bytes, which the compiler converts a vector at a time
      const auto* bytes = reinterpret_cast<const uint8_t*>(std::get<const bool*>(array.data));
      copy_strided(bytes + offset, inner.stride, size, out + done);
    } else if (format == FloatFormat::kFloat32) {
      copy_strided(static_cast<const float*>(*numbers) + offset, inner.stride, size, out + done);
    } else {
      widen_strided(format, static_cast<const uint16_t*>(*numbers) + offset, inner.stride, size,
                    out + done);
    }
    done += size;
  }
}

const float* contiguous_floats(const StridedArray& array, FloatFormat format) {
  const auto* numbers = std::get_if<const void*>(&array.data);
  const bool contiguous = array.extents.size() == 1 && array.extents.front().stride == 1;
  return numbers != nullptr && contiguous && format == FloatFormat::kFloat32
             ? static_cast<const float*>(*numbers)
             : nullptr;
}

class PointwiseRun {
 public:
  PointwiseRun(std::span<const PointwiseValue> program, int64_t count)
      : program_(program),
        chunk_(std::min(kPointwiseChunk, round_up(count, kLanes))),
        scratch_(chunk_ * std::ssize(program)),
        states_(program.size()) {
    for (std::size_t v = 0; v < program.size(); ++v) {
      const float* constant = std::get_if<float>(&program[v].source);
      std::fill_n(scratch_of(v), chunk_, constant == nullptr ? 0.0F : *constant);
    }
  }

  void run_chunk(int64_t first, int64_t count) {
    for (std::size_t v = 0; v < program_.size(); ++v) {
      const PointwiseValue& value = program_[v];
      if (std::holds_alternative<RowReduction>(value.source)) {
        add_to_reduction(v, first, count);
        continue;
      }
      const float* chunk = states_[v].chunk = compute(v, first, count);
      if (value.floats != nullptr && chunk == scratch_of(v)) {
        narrow(value.format, chunk, count, value.floats, first);
      }
      if (value.booleans != nullptr) {
        std::transform(chunk, chunk + count, value.booleans + first,
                       [](float element) { return element != 0; });
      }
    }
  }

 private:
  struct ValueState {
    const float* chunk = nullptr;  // the current one
    double reduced = 0;            // of the current row so far
  };

  float* scratch_of(std::size_t v) const { return scratch_.data() + v * chunk_; }

  void add_to_reduction(std::size_t v, int64_t first, int64_t count) {
    const PointwiseValue& value = program_[v];
    const auto& [op, operand, width] = std::get<RowReduction>(value.source);
    double& reduced = states_[v].reduced;
    if (first % width == 0) {
      reduced = op == ReductionOp::kSum ? 0 : -INFINITY;
    }
    reduced = reduce(op, reduced, states_[operand].chunk, count);
    if (value.floats != nullptr && (first + count) % width == 0) {
      const auto result = static_cast<float>(reduced);
      narrow(value.format, &result, 1, value.floats, first / width);
    }
  }

  // Returns where the elements are. A chunk that is stored in 16 bits, or that ends inside a
  // vector, goes through the scratch.
  const float* compute(std::size_t v, int64_t first, int64_t count) const {
    const PointwiseValue& value = program_[v];
    const bool whole = count % kLanes == 0;
    float* out = whole && value.floats != nullptr && value.format == FloatFormat::kFloat32
                     ? static_cast<float*>(value.floats) + first
                     : scratch_of(v);
    if (const auto* operation = std::get_if<PointwiseOperation>(&value.source)) {
      const auto [a, b, c] = operation->operands;
      compute_chunk(operation->op,
                    {states_[a].chunk, states_[b].chunk, states_[c].chunk, out, count});
      round_chunk(value.format, {out, out, out, out, count});
    } else if (const auto* array = std::get_if<StridedArray>(&value.source)) {
      if (const float* floats = contiguous_floats(*array, value.format);
          whole && floats != nullptr) {
        return floats + first;
      }
      gather_chunk(*array, value.format, first, count, out);
    } else if (const auto* draws = std::get_if<UniformDraws>(&value.source)) {
      fill_uniform(*draws, first, count, out);
    }
    return out;
  }

  std::span<const PointwiseValue> program_;
  int64_t chunk_;
  Scratch scratch_;
  std::vector<ValueState> states_;
};

}  // namespace

void pointwise_block(PointwiseOp op, const float* a, const float* b, float* result, int64_t rows,
                     int64_t columns, int64_t stride) {
  const int64_t whole = columns / kLanes * kLanes;
  b = b == nullptr ? a : b;
  for (int64_t i = 0; i < rows; ++i, a += stride, b += stride, result += stride) {
    compute_chunk(op, {a, b, b, result, whole});
    if (whole < columns) {
      float rest[2 * kLanes];
      store(rest, load(a + whole, columns - whole));
      store(rest + kLanes, load(b + whole, columns - whole));
      compute_chunk(op, {rest, rest + kLanes, rest + kLanes, rest, kLanes});
      store(result + whole, load(rest), columns - whole);
    }
  }
}

void pointwise_range(std::span<const PointwiseValue> program, int64_t begin, int64_t end) {
  PointwiseRun run(program, end - begin);
  const int64_t reduced = reduced_width(program);
  const int64_t width = reduced > 0 ? reduced : end - begin;
  for (int64_t row = begin; row < end; row += width) {
    for (int64_t first = row; first < row + width; first += kPointwiseChunk) {
      run.run_chunk(first, std::min(kPointwiseChunk, row + width - first));
    }
  }
}

}  // namespace millrace::kernels::MILLRACE_TARGET
