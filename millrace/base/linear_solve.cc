#include "millrace/base/linear_solve.h"

#include <Eigen/Cholesky>
#include <limits>

#include "millrace/base/error.h"

namespace millrace::internal {
namespace {

Eigen::VectorXd eigen_vector(const std::vector<double>& values) {
  return Eigen::VectorXd::Map(values.data(), std::ssize(values));
}

Eigen::MatrixXd eigen_matrix(const MatrixRows& rows) {
  Eigen::MatrixXd matrix(rows.size(), rows.at(0).size());
  for (Eigen::Index r = 0; r < matrix.rows(); ++r) {
    matrix.row(r) = eigen_vector(rows[r]);
  }
  return matrix;
}

std::vector<double> plain_vector(const Eigen::VectorXd& values) {
  return {values.begin(), values.end()};
}

Eigen::VectorXd ridge_solution(const Eigen::MatrixXd& matrix, const Eigen::VectorXd& right,
                               double ridge) {
  MILLRACE_CHECK(matrix.rows() == right.size());
  Eigen::MatrixXd normal = matrix.transpose().lazyProduct(matrix);
  normal.diagonal().array() += ridge;
  const Eigen::VectorXd projected = matrix.transpose().lazyProduct(right);
  return normal.llt().solve(projected);
}

}  // namespace

std::vector<double> ridge_regression(const MatrixRows& rows, const std::vector<double>& right,
                                     double ridge) {
  return plain_vector(ridge_solution(eigen_matrix(rows), eigen_vector(right), ridge));
}

std::vector<double> non_negative_least_squares(const MatrixRows& rows,
                                               const std::vector<double>& right) {
  constexpr double kRidge = 1e-12;  // for columns that are zero or equal
  const Eigen::MatrixXd matrix = eigen_matrix(rows);
  const Eigen::VectorXd target = eigen_vector(right);
  MILLRACE_CHECK(matrix.cols() <= 8);
  Eigen::VectorXd best = Eigen::VectorXd::Zero(matrix.cols());
  double least_error = std::numeric_limits<double>::infinity();
  for (unsigned chosen = 0; chosen < 1U << matrix.cols(); ++chosen) {
    // The chosen columns get length 1, or those of very different size would drown in each other's
    // rounding. The others become 0.
    Eigen::VectorXd scale(matrix.cols());
    for (Eigen::Index k = 0; k < matrix.cols(); ++k) {
      const double length = matrix.col(k).norm();
      scale[k] = (chosen >> k & 1U) != 0 && length > 0 ? 1 / length : 0;
    }
    const Eigen::VectorXd x =
        ridge_solution(matrix * scale.asDiagonal(), target, kRidge).cwiseProduct(scale);
    const double error = (matrix.lazyProduct(x) - target).squaredNorm();
    if ((x.array() >= 0).all() && error < least_error) {
      least_error = error;
      best = x.cwiseAbs();  // has no negative zeros
    }
  }
  return plain_vector(best);
}

SolvedSystem solve_positive_definite(const MatrixRows& matrix, const std::vector<double>& right) {
  const Eigen::LLT<Eigen::MatrixXd> factor(eigen_matrix(matrix));
  Eigen::MatrixXd inverse_factor = Eigen::MatrixXd::Identity(factor.rows(), factor.cols());
  factor.matrixL().solveInPlace(inverse_factor);
  return {plain_vector(factor.solve(eigen_vector(right))),
          plain_vector(inverse_factor.colwise().squaredNorm())};
}

}  // namespace millrace::internal
