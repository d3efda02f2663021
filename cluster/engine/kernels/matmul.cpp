// out [rows, columns] = x [rows, depth] * weight [depth, columns] + bias, with float32 sums.
//
// The weight is read in its plain layout, so it is held once and can be updated in place. A thread
// packs one block of it into its L2 cache and runs all of its rows through that block. The order of
// each sum depends only on `depth`, so a row's result does not depend on the row or thread count.
// `depth` and `columns` are multiples of 32.

#include <algorithm>
#include <vector>

#include "vectors.h"

namespace {

// A tile of TILE_ROWS x TILE_VECTORS sums fills most of the vector registers.
constexpr int TILE_ROWS = 6, TILE_VECTORS = LANES == 16 ? 4 : 2, PANEL = TILE_VECTORS * LANES;
constexpr int MAX_BLOCK_STEPS = 1536;
constexpr int BLOCK_BYTES = 36 * 1024 * LANES;  // About half of the L2 cache.
constexpr int MIN_TASK_ROWS = 128, PREFETCH_STEPS = 12;

// A step consumes 32 bits of a row of x: one float32, or two bfloat16.
template <typename T>
constexpr int STEP = sizeof(float) / sizeof(T);

int ceil_div(int a, int b) { return (a + b - 1) / b; }

template <typename T, typename W>
Floats load_step(const W* at, int64_t stride) {
  if constexpr (STEP<T> == 1) return load(at);
  return (Floats)((Words)load(at) >> 16 | (Words)load(at + stride));
}

inline Floats multiply_add(Floats sum, const float* x, Floats weights) {
  return sum + *x * weights;
}

#ifdef __AVX512BF16__
inline Floats multiply_add(Floats sum, const bf16* x, Floats weights) {
  int32_t pair;
  std::memcpy(&pair, x, sizeof pair);
  return _mm512_dpbf16_ps(sum, (__m512bh)_mm512_set1_epi32(pair), (__m512bh)weights);
}
#endif

// Copies `width` columns of `steps` steps into panels [panel, step, TILE_VECTORS].
template <typename T, typename W>
void pack(const W* weight, int64_t stride, int steps, int width, Floats* panels) {
  for (int step = 0; step < steps; step++, weight += STEP<T> * stride) {
    for (int i = 0; i < STEP<T>; i++)
      for (int column = 0; column < width; column += 64 / sizeof(W))
        __builtin_prefetch(weight + (PREFETCH_STEPS * STEP<T> + i) * stride + column);
    Floats* to = panels + step * TILE_VECTORS;
    for (int left = 0; left < width; left += PANEL, to += steps * TILE_VECTORS)
      for (int v = 0, column = left; v < TILE_VECTORS; v++, column += LANES)
        to[v] = column < width ? load_step<T>(weight + column, stride) : Floats{};
  }
}

using Tile = Floats[TILE_ROWS][TILE_VECTORS];

template <typename T>
__attribute__((noinline)) void multiply_tile(const T* const* rows, const Floats* panel, int steps,
                                             Tile& result) {
  Tile sums = {};
  for (int64_t step = 0; step < steps; step++, panel += TILE_VECTORS)
#pragma GCC unroll 6
    for (int r = 0; r < TILE_ROWS; r++)
#pragma GCC unroll 4
      for (int v = 0; v < TILE_VECTORS; v++)
        sums[r][v] = multiply_add(sums[r][v], rows[r] + step * STEP<T>, panel[v]);
#pragma GCC unroll 6
  for (int r = 0; r < TILE_ROWS; r++)
#pragma GCC unroll 4
    for (int v = 0; v < TILE_VECTORS; v++) result[r][v] = sums[r][v];
}

// Computes a block of `rows` x `width` outputs. The pointers are offset to the block's start.
template <typename T, typename W>
void multiply_block(const T* x, const W* weight, const T* bias, T* out, int rows, int depth,
                    int columns, int width, int block_steps) {
  thread_local std::vector<Floats> panels(BLOCK_BYTES / sizeof(Floats)), partial_sums;
  const int all_steps = depth / STEP<T>, n_vectors = width / LANES;
  if (all_steps > block_steps && partial_sums.size() < size_t(rows) * n_vectors)
    partial_sums.resize(size_t(rows) * n_vectors);
  Floats *const packed = panels.data(), *const partial = partial_sums.data();
  for (int first = 0; first < all_steps; first += block_steps) {
    const int steps = std::min(block_steps, all_steps - first);
    const bool is_last = first + steps == all_steps;
    pack<T>(weight + int64_t(first) * STEP<T> * columns, columns, steps, width, packed);
    for (int64_t row = 0; row < rows; row += TILE_ROWS) {
      const int height = std::min<int64_t>(TILE_ROWS, rows - row);
      const T* inputs[TILE_ROWS];
      for (int r = 0; r < TILE_ROWS; r++)  // A short tile repeats its last row.
        inputs[r] = x + (row + std::min(r, height - 1)) * depth + first * STEP<T>;
      for (int vector = 0; vector < n_vectors; vector += TILE_VECTORS) {
        Tile tile;
        multiply_tile(inputs, packed + vector * steps, steps, tile);
        for (int r = 0; r < height; r++)
          for (int v = vector; v < std::min(vector + TILE_VECTORS, n_vectors); v++) {
            Floats sum = tile[r][v - vector];
            if (first) sum += partial[(row + r) * n_vectors + v];
            if (is_last && bias) sum += load(bias + v * LANES);
            if (is_last)
              store(out + (row + r) * columns + v * LANES, sum);
            else
              partial[(row + r) * n_vectors + v] = sum;
          }
      }
    }
  }
}

template <typename T, typename W>
void matmul(const T* x, const W* weight, const T* bias, T* out, int rows, int depth, int columns,
            int threads) {
  const int all_steps = depth / STEP<T>;
  const int block_steps = ceil_div(all_steps, ceil_div(all_steps, MAX_BLOCK_STEPS));
  const int max_width = BLOCK_BYTES / (block_steps * PANEL * int(sizeof(float))) * PANEL;
  // Rows are split among tasks only if there are few columns, since each task repacks the weight.
  const int n_panels = ceil_div(columns, PANEL), n_blocks = ceil_div(columns, max_width);
  const int row_parts = n_panels >= 8 * threads ? 1 : std::clamp(rows / MIN_TASK_ROWS, 1, threads);
  const int sharing = ceil_div(threads, row_parts);  // The threads that have the same rows.
  const int column_parts = std::min(n_panels, ceil_div(n_blocks, sharing) * sharing);
#pragma omp parallel for collapse(2) schedule(dynamic) num_threads(threads)
  for (int64_t c = 0; c < column_parts; c++)
    for (int64_t r = 0; r < row_parts; r++) {
      const int64_t top = rows * r / row_parts, bottom = rows * (r + 1) / row_parts;
      const int64_t left = n_panels * c / column_parts * PANEL;
      const int64_t right = std::min<int64_t>(columns, n_panels * (c + 1) / column_parts * PANEL);
      multiply_block(x + top * depth, weight + left, bias ? bias + left : bias,
                     out + top * columns + left, bottom - top, depth, columns, right - left,
                     block_steps);
    }
}

}  // namespace

#define EXPORT(T, W, SUFFIX)                                                                  \
  void matmul_##SUFFIX(T* x, W* weight, T* bias, T* out, int rows, int depth, int columns,    \
                       int threads) {                                                         \
    matmul(x, weight, bias, out, rows, depth, columns, threads);                              \
  }

extern "C" {
EXPORT(float, float, float32_float32)
EXPORT(float, bf16, float32_bfloat16)
#ifdef __AVX512BF16__
EXPORT(bf16, bf16, bfloat16_bfloat16)
#endif
}
