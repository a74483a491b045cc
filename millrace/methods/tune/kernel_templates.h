// The text of generated kernels. A source is its constants (kernel_source.cc), kLoopNestText, and
// its operator's text. Every operator is the product of a matrix whose elements are broadcast
// ("scalars", kRows by depth) and one that is read in vectors (depth by kColumns).
#pragma once

#include <string_view>

namespace millrace::tune {

inline constexpr std::string_view kLoopNestText = R"(
  #define UNROLL _Pragma("GCC unroll 12")
  typedef float Vector __attribute__((vector_size(4 * kLanes)));
  typedef float Unaligned __attribute__((vector_size(4 * kLanes), aligned(4)));
  typedef void Copy(const float*, long, long, long, long, float*, long);
  struct Operands { const float *first, *second; float* output; const float* addend; long stride; };
  struct Range { long first, end; };
  struct Addend { const float* data; long row_stride, column_stride; };  // the latter is 0 or 1
  struct Block {
    const float* scalars;
    const float* vectors;
    float* out;  // rows are kColumns apart
    Addend addend;
    Range tiles, panels, depth;  // a tile is kTileRows rows, and a panel kWidth columns
    float* packed;
    Copy* copy;
  };

  constexpr long least(long a, long b) { return a < b ? a : b; }
  constexpr long divide_up(long a, long b) { return (a + b - 1) / b; }
  constexpr long kTiles = divide_up(kRows, kTileRows), kPanels = divide_up(kColumns, kWidth);
  constexpr Vector kMinusZeros = -Vector{};  // adding them changes no bit
  static const Addend kNoAddend = {(const float*)&kMinusZeros, 0, 0};

  // Each operator defines these.
  static inline const float* scalar_at(const Block& b, long row, long k);
  static inline const float* vectors_at(const Block& b, long k, long panel);
  static inline void pack(const Block& b);

  static inline Vector multiply_add(Vector sum, Vector a, Vector b) {
  #ifdef __FMA__  // a compiler may choose not to fuse, which would change the bits
    asm("vfmadd231ps %2, %1, %0" : "+v"(sum) : "v"(a), "v"(b));
    return sum;
  #else
    return sum + a * b;
  #endif
  }

  template <int rows, int columns>
  [[gnu::noinline]] static void multiply_tile(const Block& b, long row, long panel) {
    constexpr int vectors = divide_up(columns, kLanes);
    float* out = b.out + row * kColumns + panel * kWidth;
    Vector sums[rows][vectors];
    UNROLL for (int i = 0; i < rows; ++i) {
      UNROLL for (int v = 0; v < vectors; ++v) {
        sums[i][v] = Vector{};
        if (kPrefetches) __builtin_prefetch(out + i * kColumns + v * kLanes, 1);
      }
    }
    for (long k = b.depth.first; k < b.depth.end; ++k) {
      if (kPrefetches) __builtin_prefetch(scalar_at(b, row + rows + (k & 7), k), 0, 2);
      const Unaligned* from = (const Unaligned*)vectors_at(b, k, panel);
      UNROLL for (int i = 0; i < rows; ++i) {
        const Vector factor = *scalar_at(b, row + i, k) - Vector{};
        UNROLL for (int v = 0; v < vectors; ++v) {
          sums[i][v] = multiply_add(sums[i][v], factor, from[v]);
        }
      }
    }
    const Addend a = b.addend;
    const float* addend = a.data + row * a.row_stride + panel * kWidth * a.column_stride;
    UNROLL for (int i = 0; i < rows; ++i, out += kColumns, addend += a.row_stride) {
      UNROLL for (int v = 0; v < vectors; ++v) {
        const float* from = addend + v * kLanes * a.column_stride;
        if ((v + 1) * kLanes <= columns) {
          ((Unaligned*)out)[v] = sums[i][v] + *(const Unaligned*)from;
        } else {
          Vector last = {};
          __builtin_memcpy(&last, from, 4 * (columns % kLanes));
          last += sums[i][v];
          __builtin_memcpy(out + v * kLanes, &last, 4 * (columns % kLanes));
        }
      }
    }
  }

  static void multiply_block(const Block& b) {
    constexpr int last_rows = kRows - (kTiles - 1) * kTileRows;
    constexpr int last_columns = kColumns - (kPanels - 1) * kWidth;
    pack(b);
    for (long t = b.tiles.first; t < b.tiles.end; ++t) {
      for (long p = b.panels.first; p < b.panels.end; ++p) {
        const bool high = kTiles > 1 && t + 1 < kTiles, wide = kPanels > 1 && p + 1 < kPanels;
        if (high && wide) multiply_tile<kTileRows, kWidth>(b, t * kTileRows, p);
        else if (high) multiply_tile<kTileRows, last_columns>(b, t * kTileRows, p);
        else if (wide) multiply_tile<last_rows, kWidth>(b, t * kTileRows, p);
        else multiply_tile<last_rows, last_columns>(b, t * kTileRows, p);
      }
    }
  }

  static void multiply(const Block& all, long depth_block) {
    const long depths = divide_up(all.depth.end, depth_block);
    const long widths = divide_up(all.panels.end - all.panels.first, kBlockPanels);
    for (long t = all.tiles.first; t < all.tiles.end; t += kBlockTiles) {
      for (long n = 0; n < depths * widths; ++n) {
        const long k = depth_block * (kDepthOutermost ? n / widths : n % depths);
        const long across = kDepthOutermost ? n % widths : n / depths;
        const long p = all.panels.first + kBlockPanels * across;
        Block b = all;
        b.tiles = {t, least(t + kBlockTiles, all.tiles.end)};
        b.panels = {p, least(p + kBlockPanels, all.panels.end)};
        b.depth = {k, least(k + depth_block, all.depth.end)};
        if (k > 0) b.addend = {b.out, kColumns, 1};
        multiply_block(b);
      }
    }
  }
)";

// With kSwaps it computes the transposed product, so that the left matrix is packed and the right
// one is read in place. Its items are tiles or panels.
inline constexpr std::string_view kProductText = R"(
  static inline const float* scalar_at(const Block& b, long row, long k) {
    return b.scalars + row * kScalarRowStride + k * kScalarDepthStride;
  }
  static inline const float* vectors_at(const Block& b, long k, long panel) {
    return b.packed + ((panel - b.panels.first) * kDepthBlock + k - b.depth.first) * kWidth;
  }
  static inline void pack(const Block& b) {
    const long k = b.depth.first, depth = b.depth.end - k;
    for (long p = b.panels.first; p < b.panels.end; ++p) {
      float* to = b.packed + (p - b.panels.first) * kDepthBlock * kWidth;
      const long columns = least(kWidth, kColumns - p * kWidth);
      if (columns % kLanes != 0) __builtin_memset(to, 0, 4 * depth * kWidth);  // no subnormals
      b.copy(b.vectors + k * kVectorDepthStride + p * kWidth * kVectorColumnStride,
             kVectorDepthStride, kVectorColumnStride, depth, columns, to, kWidth);
    }
  }

  extern "C" void KERNEL(const Operands& x, long first, long end, float* scratch, Copy* copy) {
    Block b = {x.first, x.second, x.output, x.addend ? Addend{x.addend, x.stride, 1} : kNoAddend,
               {0, kTiles}, {0, kPanels}, {0, kDepth}, scratch, copy};
    (kDividesTiles ? b.tiles : b.panels) = {first, end};
    if (!kSwaps) return multiply(b, kDepthBlock);
    b.scalars = x.second;
    b.vectors = x.first;
    b.out = scratch + kBlockPanels * kDepthBlock * kWidth;
    const long i = b.tiles.first * kTileRows, rows = least(b.tiles.end * kTileRows, kRows) - i;
    const long j = b.panels.first * kWidth, columns = least(b.panels.end * kWidth, kColumns) - j;
    float* own = b.out + i * kColumns + j;
    if (x.addend) {
      copy(x.addend + j * x.stride + i, 1, x.stride, rows, columns, own, kColumns);
      b.addend = {b.out, kColumns, 1};
    }
    multiply(b, kDepthBlock);
    copy(own, 1, kColumns, columns, rows, x.output + j * kRows + i, kRows);
  }
)";

// Copies an image once per column of the filter, so that the pixels that a weight multiplies are
// contiguous. Without a vertical stride, the filter's rows share their lines. Result pixel (y, x)
// and tap (i, j) read row y * kStrideY + i * kStepY + kShiftY of the image, and a column likewise.
inline constexpr std::string_view kPatchText = R"(
  constexpr long kPixels = kResultY * kResultX, kTaps = kTapsY * kTapsX;
  constexpr long kTop = least(0, (kTapsY - 1) * kStepY);
  struct PatchOffsets {
    int of[kChannels * kTaps] = {};
    constexpr PatchOffsets() {
      for (long k = 0; k < kChannels * kTaps; ++k) {
        const long i = k % kTaps / kTapsX, line = kStrideY == 1 ? i * kStepY - kTop : i * kResultY;
        of[k] = ((k / kTaps * kTapsX + k % kTapsX) * kLines + line) * kResultX;
      }
    }
  };
  constexpr PatchOffsets kPatchOffsets;

  // Skips the padding, which the caller has cleared.
  static void copy_patches(const float* images, long image, float* patches) {
    for (long c = 0; c < kChannels; ++c) {
      for (long line = 0; line < kLines; ++line) {
        const long strided = line % kResultY * kStrideY + line / kResultY * kStepY;
        const long y = kShiftY + (kStrideY == 1 ? line + kTop : strided);
        if (y < 0 || y >= kImageY) continue;
        const float* from = images + ((image * kChannels + c) * kImageY + y) * kImageX;
        UNROLL for (long j = 0; j < kTapsX; ++j) {
          float* to = patches + ((c * kTapsX + j) * kLines + line) * kResultX;
          const long shift = j * kStepX + kShiftX, first = divide_up(-least(shift, 0), kStrideX);
          const long end = least(kResultX, divide_up(kImageX - shift, kStrideX));
          if (kStrideX > 1) {
            for (long x = first; x < end; ++x) to[x] = from[x * kStrideX + shift];
          } else if (first < end) {
            __builtin_memcpy(to + first, from + first + shift, 4 * (end - first));
          }
        }
      }
    }
  }
  static inline void pack(const Block&) {}
)";

// The forward pass, or the input gradient. Vectors span pixels, so nothing is transposed. Its items
// are images.
inline constexpr std::string_view kImagePassText = R"(
  static inline const float* scalar_at(const Block& b, long row, long k) {
    return b.scalars + (kIsForward ? row * kChannels * kTaps + k
                                   : row * kTaps + k + k / kTaps * (kRows - 1) * kTaps);
  }
  static inline const float* vectors_at(const Block& b, long k, long panel) {
    return b.vectors + kPatchOffsets.of[k] + panel * kWidth;
  }

  extern "C" void KERNEL(const Operands& x, long first, long end, float* scratch, Copy*) {
    float* patches = scratch + kRows * kLanes;
    __builtin_memset(patches, 0, 4 * (kPatchFloats + kLanes));
    for (long i = 0; x.addend && i < kRows; ++i) ((Unaligned*)scratch)[i] = x.addend[i] - Vector{};
    for (long n = first; n < end; ++n) {
      copy_patches(x.first, n, patches);
      multiply({x.second, patches, x.output + n * kRows * kPixels,
                x.addend ? Addend{scratch, kLanes, 0} : kNoAddend,
                {0, kTiles}, {0, kPanels}, {0, kChannels * kTaps}}, kDepthBlock);
    }
  }
)";

// Vectors span output channels, and the depth the pixels of kChunk images. Its items are tiles.
inline constexpr std::string_view kWeightGradientText = R"(
  static inline const float* scalar_at(const Block& b, long row, long k) {
    const long gap = kChunk == 1 ? 0 : (unsigned long)k / kPixels * (kPatchFloats - kPixels);
    return b.scalars + kPatchOffsets.of[row] + (k + gap);
  }
  static inline const float* vectors_at(const Block& b, long k, long panel) {
    return b.vectors + (panel * kChunk * kPixels + k) * kWidth;
  }

  extern "C" void KERNEL(const Operands& x, long first, long end, float* packed, Copy* copy) {
    float* product = packed + kPanels * kChunk * kPixels * kWidth;
    float* patches = product + kRows * kColumns;
    __builtin_memset(packed, 0, 4 * kScratchFloats);
    for (long image = 0; image < kBatch; image += kChunk) {
      const long count = least(kChunk, kBatch - image), depth = count * kPixels;
      for (long n = 0; n < count; ++n) {
        copy_patches(x.first, image + n, patches + n * kPatchFloats);
        for (long o = 0; o < kFilters; o += kWidth) {
          copy(x.second + ((image + n) * kFilters + o) * kPixels, 1, kPixels, kPixels,
               least(kWidth, kFilters - o), packed + (o * kChunk + n * kWidth) * kPixels, kWidth);
        }
      }
      multiply({patches, packed, product, image == 0 ? kNoAddend : Addend{product, kColumns, 1},
                {first, end}, {0, kPanels}, {0, depth}},
               divide_up(depth, divide_up(depth, kDepthBlock)));
    }
    for (long o = 0; o < kFilters; ++o) {
      for (long i = first * kTileRows; i < least(end * kTileRows, kRows); ++i) {
        x.output[o * kRows + i] += product[i * kColumns + o];
      }
    }
  }
)";

}  // namespace millrace::tune
