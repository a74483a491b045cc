#include "millrace/model/ops/cpu/product_choice.h"

#include <ATen/ops/full.h>
#include <ATen/ops/mm.h>
#include <fmt/format.h>
#include <torch/version.h>

#include <algorithm>
#include <cstdlib>
#include <optional>
#include <string>
#include <vector>

#include "millrace/base/cores.h"
#include "millrace/base/environment.h"
#include "millrace/base/error.h"
#include "millrace/base/file.h"
#include "millrace/base/heap.h"
#include "millrace/base/median.h"
#include "millrace/base/text.h"
#include "millrace/model/intra_op.h"
#include "millrace/model/ops/cpu/tensors.h"

namespace millrace {
namespace {

bool has_product_kernel(ProductKernel kernel) {
  return kernel == ProductKernel::kMatrixUnit ? kernels::has_matrix_unit()
         : kernel == ProductKernel::kVector   ? kernels::has_wide_vectors()
                                              : true;
}

// Returns this machine's kernels. The library is the last.
std::vector<ProductKernel> product_candidates() {
  std::vector all = {ProductKernel::kMatrixUnit, ProductKernel::kVector, ProductKernel::kLibrary};
  std::erase_if(all, [](ProductKernel each) { return !has_product_kernel(each); });
  return all;
}

// Hands out matrices that the core's caches do not hold, as a layer finds its weights in a step.
class ColdMatrices {
 public:
  at::Tensor next(int64_t rows, int64_t columns, bool is_transposed = false) {
    const int64_t count = rows * columns;
    used_ = used_ + count > kElements ? count : used_ + count;
    const at::Tensor values = memory_.narrow(0, used_ - count, count);
    return is_transposed ? values.view({columns, rows}).t() : values.view({rows, columns});
  }

 private:
  static constexpr int64_t kElements = 8 << 20;
  at::Tensor memory_ = at::full({kElements}, 0.3, at::kFloat);
  int64_t used_ = 0;
};

class ProductTimer {
 public:
  // Returns each kernel's median time relative to that of the last. The kernels take turns, so that
  // a busy machine slows all of them alike.
  std::vector<double> relative_times(const std::vector<ProductKernel>& candidates,
                                     const ProductShape& shape) {
    constexpr int64_t kMultiplications = 1 << 28;  // per kernel, if that makes enough rounds
    const int64_t rounds =
        std::clamp<int64_t>(kMultiplications / (shape.rows * shape.columns * shape.depth), 5, 15);
    std::vector<std::vector<double>> ratios(candidates.size());
    for (int64_t round = 0; round < rounds; ++round) {
      std::vector<double> seconds(candidates.size());
      std::ranges::transform(candidates, seconds.begin(),
                             [&](ProductKernel each) { return time_s(each, shape); });
      for (std::size_t c = 0; c < candidates.size(); ++c) {
        ratios[c].push_back(seconds[c] / seconds.back());
      }
    }
    std::vector<double> medians(ratios.size());
    std::ranges::transform(ratios, medians.begin(), [](const auto& own) { return median(own); });
    return medians;
  }

 private:
  double time_s(ProductKernel kernel, const ProductShape& shape) {
    const at::Tensor left = factors_.next(shape.rows, shape.depth, shape.is_left_transposed);
    const at::Tensor right = factors_.next(shape.depth, shape.columns, shape.is_right_transposed);
    at::Tensor out = results_.next(shape.rows, shape.columns);
    left.fill_(0.7);  // in a step, the operator before has just written it
    const kernels::ProductSize size{shape.rows, shape.columns, shape.depth};
    const double start_s = thread_cpu_s();
    if (kernel == ProductKernel::kLibrary) {
      at::mm_out(out, left, right);
    } else {
      kernels::matmul({.size = size,
                       .left = internal::matrix_of(left),
                       .right = internal::matrix_of(right),
                       .output = {out.data_ptr<float>(), out.stride(0)},
                       .on_matrix_unit = kernel == ProductKernel::kMatrixUnit &&
                                         kernels::pays_for_encoding(size)});
    }
    return std::max(thread_cpu_s() - start_s, 1e-9);  // the clock may be coarse
  }

  ColdMatrices factors_;
  ColdMatrices results_;
};

// Chooses the one of Millrace's kernels that gains most, and leaves to the library each class in
// which that kernel is not clearly faster.
ProductChoice measure_products(const std::vector<ProductKernel>& candidates) {
  constexpr double kClearRatio = 0.97;
  const TransientMemory transient;
  ProductTimer timer;
  std::vector<ProductClasses> lost(candidates.size() - 1);
  std::vector<double> totals(lost.size());
  for (std::size_t each = 0; each < kNumProductClasses; ++each) {
    const std::vector<double> ratios = timer.relative_times(candidates, typical_product(each));
    for (std::size_t c = 0; c < lost.size(); ++c) {
      lost[c].set(each, ratios[c] > kClearRatio);
      totals[c] += std::min(ratios[c], 1.0);
    }
  }
  const auto best = static_cast<std::size_t>(std::ranges::min_element(totals) - totals.begin());
  return {candidates[best], lost[best]};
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

// Returns nothing if the file is missing or damaged.
std::optional<ProductChoice> read_product_choice(const std::string& path) {
  try {
    const Document document = read_document(path);
    const KernelChoices stored = kernel_choices_from(Reader(document));
    if (stored.products && has_product_kernel(*stored.products)) {
      return ProductChoice{*stored.products, stored.library_products};
    }
    return std::nullopt;
  } catch (const Error&) {
    return std::nullopt;
  }
}

std::string products_file_name() {
  const std::string key = fmt::format("{} {} {} {}", processor_name(),
                                      kernels::name_of(kernels::instruction_sets().back()),
                                      product_names(product_candidates()), TORCH_VERSION);
  return fmt::format("products-{:08x}.json", crc32_of(key.data(), key.size()));
}

std::optional<ProductChoice> cached_product_choice() {
  const std::string folder = default_cache_dir();
  return folder.empty() ? std::nullopt : read_product_choice(folder + "/" + products_file_name());
}

std::string text_of_choice(const ProductChoice& choice) {
  return to_json(to_value(
      KernelChoices{.products = choice.kernel, .library_products = choice.library_classes}));
}

// The kernels round differently, so every run on a machine uses the first measurement's winners.
ProductChoice cached_or_measured_products(const std::vector<ProductKernel>& candidates) {
  if (const auto choice = cached_product_choice()) {
    return *choice;
  }
  ProductChoice fastest;
  run_on_one_thread([&] { fastest = measure_products(candidates); });
  // Another process may have finished first.
  adopt_cached_products({products_file_name(), text_of_choice(fastest)});
  return cached_product_choice().value_or(fastest);
}

ProductChoice choose_products() {
  const std::vector<ProductKernel> candidates = product_candidates();
  const char* wanted = std::getenv("MILLRACE_PRODUCTS");
  if (wanted == nullptr || *wanted == '\0') {
    return candidates.size() == 1 || uses_fixed_costs() ? ProductChoice{candidates.front()}
                                                        : cached_or_measured_products(candidates);
  }
  if (const auto kernel = find_product_kernel(candidates, wanted)) {
    return {*kernel};
  }
  throw Error(ErrorCode::kInvalidArgument,
              fmt::format("expected one of this machine's kernels ({}), found {}",
                          product_names(candidates), in_quotes(wanted)))
      .at_key("MILLRACE_PRODUCTS");
}

}  // namespace

bool ProductChoice::uses_library(const ProductShape& shape) const {
  if (kernel == ProductKernel::kLibrary) {
    return true;
  }
  const std::optional<std::size_t> own = product_class_of(shape);
  return own && library_classes.test(*own);
}

CachedProducts cached_products() {
  const std::optional<ProductChoice> choice = cached_product_choice();
  return choice ? CachedProducts(products_file_name(), text_of_choice(*choice)) : CachedProducts();
}

void adopt_cached_products(const CachedProducts& other) {
  const std::string folder = default_cache_dir();
  if (folder.empty() || other.first != products_file_name() || cached_product_choice()) {
    return;
  }
  try {
    make_directories(folder);
    write_file_atomically(folder + "/" + other.first, other.second);
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch): training needs no cache
  }
}

ProductChoice product_choice_of(const KernelTuning* tuning) {
  if (tuning != nullptr && tuning->products && has_product_kernel(*tuning->products)) {
    return {*tuning->products, tuning->library_products};
  }
  static const ProductChoice fastest = choose_products();
  return fastest;
}

}  // namespace millrace
