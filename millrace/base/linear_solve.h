// Small dense linear algebra for the predictors of layer times. Pure functions.
#pragma once

#include <vector>

namespace millrace::internal {

using MatrixRows = std::vector<std::vector<double>>;  // equally long, and at least one

// x that minimizes |rows x - right|^2 + ridge |x|^2, for ridge > 0.
std::vector<double> ridge_regression(const MatrixRows& rows, const std::vector<double>& right,
                                     double ridge);

// x >= 0 that minimizes |rows x - right|^2, for at most 8 unknowns. Tries which of them are 0.
std::vector<double> non_negative_least_squares(const MatrixRows& rows,
                                               const std::vector<double>& right);

struct SolvedSystem {
  std::vector<double> x;
  std::vector<double> inverse_diagonal;  // of the matrix
};

// Solves matrix x = right for a symmetric positive definite matrix, whose lower half it reads.
SolvedSystem solve_positive_definite(const MatrixRows& matrix, const std::vector<double>& right);

}  // namespace millrace::internal
