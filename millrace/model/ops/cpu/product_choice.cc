#include "millrace/model/ops/cpu/product_choice.h"

#include <ATen/ops/full.h>
#include <ATen/ops/mm.h>
#include <fmt/format.h>
#include <torch/version.h>

#include <algorithm>
#include <array>
#include <cstdlib>
#include <fstream>
#include <limits>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/cores.h"
#include "millrace/base/environment.h"
#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/text.h"
#include "millrace/model/intra_op.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace {
namespace {

// In the order of preference.
std::vector<ProductKernel> product_candidates() {
  std::vector all = {ProductKernel::kMatrixUnit, ProductKernel::kVector, ProductKernel::kLibrary};
  std::erase_if(all, [](ProductKernel each) { return !has_product_kernel(each); });
  return all;
}

double time_product(ProductKernel kernel, const at::Tensor& left, const at::Tensor& right,
                    at::Tensor& out) {
  const double start_s = thread_cpu_s();
  if (kernel == ProductKernel::kLibrary) {
    at::mm_out(out, left, right);
  } else {
    kernels::matmul({.size = {left.size(0), right.size(1), left.size(1)},
                     .left = internal::matrix_of(left),
                     .right = internal::matrix_of(right),
                     .output = {out.data_ptr<float>(), out.stride(0)},
                     .on_matrix_unit = kernel == ProductKernel::kMatrixUnit});
  }
  return thread_cpu_s() - start_s;
}

// Times the three products of a linear layer on a pipeline's microbatch. A later candidate must be
// clearly faster, so that equal machines mostly agree.
ProductKernel measure_products(const std::vector<ProductKernel>& candidates) {
  constexpr int64_t kRows = 128;
  constexpr int64_t kWidth = 448;
  constexpr int kRounds = 10;
  constexpr double kClearRatio = 1.2;
  const at::Tensor rows = at::full({kRows, kWidth}, 0.3, at::kFloat);
  const at::Tensor weight = at::full({kWidth, kWidth}, 0.7, at::kFloat);
  std::array<std::array<at::Tensor, 3>, 3> products = {{{rows, weight.t(), rows.clone()},
                                                        {rows, weight, rows.clone()},
                                                        {rows.t(), rows, weight.clone()}}};
  std::vector least_s(candidates.size(), std::numeric_limits<double>::infinity());
  for (int round = 0; round < kRounds; ++round) {
    for (std::size_t c = 0; c < candidates.size(); ++c) {
      double seconds = 0;
      for (auto& [left, right, out] : products) {
        seconds += time_product(candidates[c], left, right, out);
      }
      least_s[c] = std::min(least_s[c], seconds);
    }
  }
  std::size_t best = 0;
  for (std::size_t c = 1; c < candidates.size(); ++c) {
    best = kClearRatio * least_s[c] < least_s[best] ? c : best;
  }
  return candidates[best];
}

std::string product_names(const std::vector<ProductKernel>& candidates) {
  std::vector<std::string> names(candidates.size());
  std::ranges::transform(candidates, names.begin(),
                         [](ProductKernel each) { return to_string(each); });
  return join(names, ", ");
}

std::optional<ProductKernel> find_product_kernel(const std::vector<ProductKernel>& candidates,
                                                 const std::string& name) {
  const auto found =
      std::ranges::find_if(candidates, [&](ProductKernel each) { return name == to_string(each); });
  return found == candidates.end() ? std::nullopt : std::optional(*found);
}

// The kernels round differently, so every run on a machine uses the first measurement's winner.
ProductKernel cached_or_measured_products(const std::vector<ProductKernel>& candidates) {
  const std::string folder = default_cache_dir();
  const std::string key = fmt::format("{} {} {} {}", processor_name(),
                                      kernels::name_of(kernels::instruction_sets().back()),
                                      product_names(candidates), TORCH_VERSION);
  const std::string path =
      fmt::format("{}/products-{:08x}.txt", folder, crc32_of(key.data(), key.size()));
  const auto cached = [&] {
    std::string name;
    if (!folder.empty()) {
      std::ifstream(path) >> name;
    }
    return find_product_kernel(candidates, name);
  };
  if (const auto kernel = cached()) {
    return *kernel;
  }
  ProductKernel fastest = candidates.front();
  run_on_one_thread([&] { fastest = measure_products(candidates); });
  if (!folder.empty() && !cached()) {  // another process may have finished first
    try {
      make_directories(folder);
      write_file_atomically(path, fmt::format("{}\n", to_string(fastest)));
    } catch (const Error&) {
      return fastest;  // training needs no cache
    }
  }
  return cached().value_or(fastest);
}

ProductKernel choose_products() {
  const std::vector<ProductKernel> candidates = product_candidates();
  const char* wanted = std::getenv("MILLRACE_PRODUCTS");
  if (wanted == nullptr || *wanted == '\0') {
    return candidates.size() == 1 || uses_fixed_costs() ? candidates.front()
                                                        : cached_or_measured_products(candidates);
  }
  if (const auto kernel = find_product_kernel(candidates, wanted)) {
    return *kernel;
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("expected one of this machine's kernels ({}), found {}",
                          product_names(candidates), in_quotes(wanted)))
      .at_key("MILLRACE_PRODUCTS");
}

}  // namespace

ProductKernel fastest_product_kernel() {
  static const ProductKernel fastest = choose_products();
  return fastest;
}

bool has_product_kernel(ProductKernel kernel) {
  return kernel == ProductKernel::kMatrixUnit ? kernels::has_matrix_unit()
         : kernel == ProductKernel::kVector   ? kernels::has_wide_vectors()
                                              : true;
}

ProductKernel product_kernel_of(const KernelTuning* tuning) {
  return tuning != nullptr && tuning->products && has_product_kernel(*tuning->products)
             ? *tuning->products
             : fastest_product_kernel();
}

}  // namespace millrace
