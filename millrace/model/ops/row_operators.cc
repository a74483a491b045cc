// The operators that find and pack live rows (docs/model-folder.md). Only the CPU finds them.
#include <ATen/core/List.h>
#include <ATen/ops/arange.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/ones.h>
#include <ATen/ops/promote_types.h>
#include <ATen/ops/zeros.h>
#include <torch/library.h>

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstring>
#include <optional>
#include <ranges>
#include <span>
#include <tuple>
#include <utility>
#include <vector>

#include "millrace/model/intra_op.h"
#include "millrace/model/ops/key_mask.h"
#include "millrace/model/ops/row_packing.h"

namespace millrace {
namespace {

constexpr int64_t kNoRow = -1;

thread_local bool keeps_dead_rows_zero = false;

std::tuple<at::Tensor, at::Tensor> find_live_rows(const at::Tensor& mask, int64_t samples,
                                                  int64_t positions, int64_t total) {
  const at::Tensor live = mask.to(at::kBool).expand({samples, positions}).contiguous();
  TORCH_CHECK(live.is_cpu() && total == live.numel(), "expected the size of a mask on the CPU");
  const at::Tensor rows = live.view(-1).nonzero();
  if (!internal::packing_pays(rows.numel(), total)) {
    return {at::arange(total).view(live.sizes()), at::ones(live.sizes(), at::kBool)};
  }
  return {rows.reshape({1, rows.numel()}), live.alias()};
}

at::Tensor find_attended_rows(const at::Tensor& live,
                              const c10::List<std::optional<at::Tensor>>& masks,
                              at::IntArrayRef causal, int64_t keys, bool transitive) {
  TORCH_CHECK(live.is_cpu() && live.dim() == 2 && masks.size() == causal.size() &&
                  (!transitive || keys == live.size(1)),
              "expected live queries on the CPU, and a flag per mask");
  const int64_t samples = live.size(0);
  const int64_t queries = live.size(1);
  std::vector<internal::KeyMask> readers;
  for (std::size_t m = 0; m < masks.size(); ++m) {
    readers.emplace_back(masks.get(m), causal[m] != 0, std::vector{samples, queries, keys});
  }
  const at::Tensor asking = live.clone(at::MemoryFormat::Contiguous);
  at::Tensor attended = transitive ? asking : at::zeros({samples, keys}, at::kBool);
  for (int64_t sample = 0; sample < samples; ++sample) {
    const bool* is_live = asking.const_data_ptr<bool>() + sample * queries;
    bool* marked = attended.data_ptr<bool>() + sample * keys;
    std::vector<bool> done(queries);
    for (bool found = true; std::exchange(found, false);) {
      for (int64_t query = queries; query-- > 0;) {
        if (is_live[query] && !done[query] && std::memchr(marked, 0, keys) != nullptr) {
          done[query] = found = true;
          for (const internal::KeyMask& reader : readers) {
            reader.mark_keys(sample, query, marked);
          }
        }
      }
    }
  }
  return attended;
}

// Where the contiguous pieces of a row start, and their length, in bytes.
struct RowPieces {
  // `tensor` is [samples, positions, ...].
  explicit RowPieces(const at::Tensor& tensor) : bytes(tensor.element_size()) {
    for (int64_t dim = tensor.dim() - 1; dim >= 2; --dim) {
      const int64_t stride = tensor.stride(dim) * tensor.element_size();
      const std::size_t inner = starts.size();
      if (inner == 1 && stride == bytes) {
        bytes *= tensor.size(dim);
        continue;
      }
      for (std::size_t i = 0; i < inner * static_cast<std::size_t>(tensor.size(dim) - 1); ++i) {
        starts.push_back(starts[i] + stride);
      }
    }
  }

  int64_t bytes;
  std::vector<int64_t> starts = {0};
};

// Row r of the result, whose `dims` have the sizes `grid`, is row sources[r] of `self`, or zeros.
at::Tensor copy_rows(const at::Tensor& self, at::IntArrayRef dims, at::IntArrayRef grid,
                     std::span<const int64_t> sources) {
  const at::Tensor from = self.resolve_conj().resolve_neg().movedim(dims, {0, 1});
  std::vector<int64_t> shape = from.sizes().vec();
  std::ranges::copy(grid, shape.begin());
  const at::Tensor result = at::empty(shape, from.options());
  if (result.numel() > 0) {
    const RowPieces pieces(from);
    const int64_t row_bytes = pieces.bytes * std::ssize(pieces.starts);
    const int64_t positions = from.size(1);
    const int64_t sample_stride = from.stride(0) * from.element_size();
    const int64_t position_stride = from.stride(1) * from.element_size();
    const auto* in = static_cast<const std::byte*>(from.const_data_ptr());
    auto* out = static_cast<std::byte*>(result.data_ptr());
    const int64_t count = std::ssize(sources);
    parallel_ranges(count, result.numel() / count, [&](int64_t begin, int64_t end) {
      for (int64_t r = begin; r < end; ++r) {
        std::byte* to = out + r * row_bytes;
        if (sources[r] == kNoRow) {
          std::memset(to, 0, row_bytes);
          continue;
        }
        const std::byte* row =
            in + sources[r] / positions * sample_stride + sources[r] % positions * position_stride;
        for (const int64_t start : pieces.starts) {
          to = std::copy_n(row + start, pieces.bytes, to);
        }
      }
    });
  }
  return result.movedim({0, 1}, dims);
}

std::span<const int64_t> checked_rows(const at::Tensor& self, const at::Tensor& rows,
                                      int64_t total) {
  TORCH_CHECK(self.is_cpu() && rows.is_cpu() && rows.dim() == 2 && rows.is_contiguous(),
              "expected the result of live_rows, on the CPU");
  const std::span listed(rows.const_data_ptr<int64_t>(), static_cast<std::size_t>(rows.numel()));
  const auto exists = [total](int64_t row) { return row >= 0 && row < total; };
  TORCH_CHECK(std::ranges::all_of(listed, exists), "a row is out of range");
  return listed;
}

// Views or copies a tensor as [samples * positions, ...].
at::Tensor flat_rows(const at::Tensor& self, at::IntArrayRef dims) {
  return self.movedim(dims, {0, 1}).flatten(0, 1);
}

// The inverse of flat_rows().
at::Tensor in_grid(const at::Tensor& rows, at::IntArrayRef dims, at::IntArrayRef grid) {
  return rows.unflatten(0, grid).movedim({0, 1}, dims);
}

at::Tensor zeros_for_rows(const at::Tensor& rows, int64_t count) {
  std::vector<int64_t> shape = rows.sizes().vec();
  shape.front() = count;
  return at::zeros(shape, rows.options());
}

// Returns the rows that `listed` names, in its shape.
at::Tensor gather_rows(const at::Tensor& self, const at::Tensor& listed, at::IntArrayRef dims) {
  if (!self.is_cpu()) {
    return in_grid(flat_rows(self, dims).index_select(0, listed.view(-1)), dims, listed.sizes());
  }
  return copy_rows(self, dims, listed.sizes(),
                   checked_rows(self, listed, self.size(dims[0]) * self.size(dims[1])));
}

at::Tensor pack_live_rows(const at::Tensor& self, const at::Tensor& rows, int64_t sample_dim,
                          int64_t position_dim) {
  return rows.sizes().equals({self.size(sample_dim), self.size(position_dim)})
             ? self.alias()
             : gather_rows(self, rows, {sample_dim, position_dim});
}

// Gives each dead row the first live row of its sample, or else the first of all.
void fill_dead_rows(std::span<int64_t> sources, int64_t positions) {
  for (const auto sample : sources | std::views::chunk(positions)) {
    const auto live = std::ranges::find_if(sample, [](int64_t row) { return row != kNoRow; });
    std::ranges::replace(sample, kNoRow, live == sample.end() ? 0 : int64_t{*live});
  }
}

at::Tensor unpack_live_rows(const at::Tensor& self, const at::Tensor& rows, int64_t sample_dim,
                            int64_t position_dim, int64_t samples, int64_t positions, bool fills) {
  TORCH_CHECK(rows.sizes().equals({self.size(sample_dim), self.size(position_dim)}),
              "expected a tensor that is packed by these rows");
  if (rows.sizes().equals({samples, positions})) {
    return self.alias();
  }
  if (!self.is_cpu()) {
    const at::Tensor packed = flat_rows(self, {sample_dim, position_dim});
    return in_grid(
        zeros_for_rows(packed, samples * positions).index_copy_(0, rows.view(-1), packed),
        {sample_dim, position_dim}, {samples, positions});
  }
  const at::Tensor table = at::empty({samples, positions}, at::kLong).fill_(kNoRow);
  const std::span sources(table.data_ptr<int64_t>(), static_cast<std::size_t>(table.numel()));
  int64_t next = 0;
  for (const int64_t row : checked_rows(self, rows, table.numel())) {
    sources[row] = next++;
  }
  if (fills && next > 0 && !keeps_dead_rows_zero) {
    fill_dead_rows(sources, positions);
  }
  return copy_rows(self, {sample_dim, position_dim}, table.sizes(), sources);
}

// Empty sources mean that each row is its own.
bool has_equal_rows(const at::Tensor& self, const at::Tensor& sources, at::IntArrayRef dims) {
  TORCH_CHECK(
      sources.numel() == 0 || sources.sizes().equals({self.size(dims[0]), self.size(dims[1])}),
      "expected a source for each row");
  return sources.numel() > 0;
}

at::Tensor repeat_equal_rows(const at::Tensor& self, const at::Tensor& sources, int64_t sample_dim,
                             int64_t position_dim) {
  const std::array dims = {sample_dim, position_dim};
  return has_equal_rows(self, sources, dims) ? gather_rows(self, sources, dims) : self.alias();
}

// Adds 16-bit terms in float32.
at::Tensor sum_equal_rows(const at::Tensor& self, const at::Tensor& sources, int64_t sample_dim,
                          int64_t position_dim) {
  const std::array dims = {sample_dim, position_dim};
  if (!has_equal_rows(self, sources, dims)) {
    return self.alias();
  }
  const at::Tensor terms =
      flat_rows(self, dims).to(at::promote_types(self.scalar_type(), at::kFloat));
  const at::Tensor sums = zeros_for_rows(terms, sources.numel());
  return in_grid(sums.index_add_(0, sources.view(-1), terms).to(self.scalar_type()), dims,
                 sources.sizes());
}

}  // namespace

ZerosInDeadRows::ZerosInDeadRows(bool is_on)
    : was_on_(std::exchange(keeps_dead_rows_zero, is_on)) {}

ZerosInDeadRows::~ZerosInDeadRows() { keeps_dead_rows_zero = was_on_; }

TORCH_LIBRARY_FRAGMENT(millrace, library) {
  library.def(
      "live_rows(Tensor mask, SymInt samples, SymInt positions, SymInt total) -> (Tensor, Tensor)");
  library.def(
      "attended_rows(Tensor live, Tensor?[] masks, int[] causal, SymInt keys, bool transitive) -> "
      "Tensor");
  library.def("pack_rows(Tensor input, Tensor rows, int sample_dim, int position_dim) -> Tensor");
  library.def(
      "unpack_rows(Tensor input, Tensor rows, int sample_dim, int position_dim, SymInt samples, "
      "SymInt positions, bool fills=False) -> Tensor");
  library.def(
      "repeat_rows(Tensor input, Tensor sources, int sample_dim, int position_dim) -> Tensor");
  library.def(
      "sum_repeated_rows(Tensor input, Tensor sources, int sample_dim, int position_dim) -> "
      "Tensor");
}

TORCH_LIBRARY_IMPL(millrace, CompositeExplicitAutograd, library) {
  library.impl("live_rows", &find_live_rows);
  library.impl("attended_rows", &find_attended_rows);
  library.impl("pack_rows", &pack_live_rows);
  library.impl("unpack_rows", &unpack_live_rows);
  library.impl("repeat_rows", &repeat_equal_rows);
  library.impl("sum_repeated_rows", &sum_equal_rows);
}

}  // namespace millrace
