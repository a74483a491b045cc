// Products of a row-major matrix M with thin factors, for low-rank compression: P has M's rows and
// Q has M's columns, both with `rank` columns. A factor is stored column by column. All vectors are
// on the host; if they have no data, as in the simulator, nothing is computed.
#pragma once

#include <cstdint>

#include "millrace/base/random.h"
#include "millrace/planning/rule/rule.h"

namespace millrace::internal {

// Where one matrix and its factors are in three flat vectors.
struct LowRankLayout {
  WeightMatrix matrix;
  int64_t rank = 0;
  int64_t p_offset = 0;
  int64_t q_offset = 0;
};

// Scales Q's columns to length 1. A column of zeros first gets normal draws from key.with(column).
void normalize_q(const LowRankLayout& layout, Vector& q, const RandomKey& key);
// Gram-Schmidt on P's columns. A column that depends on the earlier ones becomes zero, because what
// remains of it is rounding error.
void orthonormalize_p(const LowRankLayout& layout, Vector& p);
// P = M Q
void compute_p(const LowRankLayout& layout, Vector& p, const Vector& m, const Vector& q);
// Q = M^T P
void compute_q(const LowRankLayout& layout, Vector& q, const Vector& m, const Vector& p);
// M += factor P Q^T
void add_low_rank(const LowRankLayout& layout, Vector& m, double factor, const Vector& p,
                  const Vector& q);

}  // namespace millrace::internal
