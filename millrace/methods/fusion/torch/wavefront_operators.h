// Two internal operators that run a stack of LSTM layers as a wavefront on the intra-op threads.
//
// Both take (Tensor signal, Tensor[] operands, int steps). `signal` is the first layer's input, or
// the gradient of the last layer's states. Operands and results are listed layer by layer, in the
// order of the pass. A layer's first result, times the next layer's mask, is that layer's signal.
//
// Sequences are [T, B, features], and initial and final states [1, B, N]. Masks, biases, initial
// states and final gradients may be undefined.
#pragma once

#include <cstdint>

namespace millrace::wavefront {

inline constexpr const char* kForward = "millrace::lstm_wavefront";
inline constexpr const char* kBackward = "millrace::lstm_wavefront_backward";

// The operands of both passes, and then the others of each.
enum SharedOperand : uint8_t { kMask, kWeightInput, kWeightHidden, kInitialCell };
enum ForwardOperand : uint8_t { kInitialState = 4, kBias, kNumForwardOperands };
enum BackwardOperand : uint8_t {
  kSavedGates = 4,
  kSavedCells,
  kFinalStateGradient,
  kFinalCellGradient,
  kNumBackwardOperands
};

enum ForwardResult : uint8_t { kStates, kGates, kCells, kMaskedInput, kNumResults };
enum BackwardResult : uint8_t {
  kInputGradient,
  kGateGradient,
  kInitialStateGradient,
  kInitialCellGradient
};

}  // namespace millrace::wavefront
