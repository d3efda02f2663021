// Attention over the chains of a batch in float32, in the compiler's portable vector types.
//
// Each vector lane holds one query row, so the softmax needs no reduction across lanes. A row's
// arithmetic depends only on its own context: key blocks count from position 0, and masked keys add
// exactly zero.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <vector>

#include "tiled_arguments.h"

#define UNROLL _Pragma("GCC unroll 8")

namespace {

// STRIP * VECTORS sums stay in registers.
#if defined(__AVX512F__)
constexpr int LANES = 16, STRIP = 8, VECTORS = 3;
#elif defined(__AVX2__)
constexpr int LANES = 8, STRIP = 4, VECTORS = 3;
#else
constexpr int LANES = 4, STRIP = 4, VECTORS = 2;
#endif
constexpr int TILE_ROWS = VECTORS * LANES, BLOCK_ROWS = 8 * TILE_ROWS;
constexpr int KEYS = 64, MAX_SIZE = 256, PREFETCH_TOKENS = 4;
constexpr int LINE = 16;  // floats per cache line

using Floats = float __attribute__((vector_size(4 * LANES)));
using Ints = int32_t __attribute__((vector_size(4 * LANES)));

// 2^x for x <= 0, with a relative error of 2e-7. It is exactly 1 at 0, and 0 below -126.
inline Floats power_of_two(Floats x) {
  const Floats shifted = x + 12582912.0f;  // 1.5 * 2^23 leaves round(x) in the low bits
  const Floats part = x - (shifted - 12582912.0f);
  Floats y = part * 0.001327647129073739f + 0.009675540961325169f;
  y = y * part + 0.05550713092088699f;
  y = y * part + 0.24022120237350464f;
  y = y * part + 0.6931469440460205f;
  y = y * part + 1.0f;
  const Floats scale = (Floats)((((Ints)shifted + 127) & 0xFF) << 23);
  return x < -126.0f ? Floats{} : y * scale;
}

// A copy of a block of keys or values, in strips of features. In place, tokens are so far apart
// that they compete for a few cache sets. A spare cache line keeps the strips from doing the same.
using Strips = float[MAX_SIZE / STRIP][KEYS + LINE / STRIP][STRIP];
using Scores = Floats[KEYS][VECTORS];

// Consecutive query rows and their running softmax.
struct Tile {
  Floats query[MAX_SIZE][VECTORS], out[MAX_SIZE][VECTORS];
  Floats peak[VECTORS], total[VECTORS];
  Ints position[VECTORS];

  int first_position() const { return position[0][0]; }
  int last_position() const { return position[VECTORS - 1][LANES - 1]; }
};

// GCC takes a function that only prefetches to have no effect, and drops calls that remain.
__attribute__((always_inline)) inline void prefetch(const float* row, int size) {
  for (int d = 0; d < size; d += LINE) __builtin_prefetch(row + d, 0, 2);
}

// The next block's keys and values. The softmax prefetches them, since it leaves memory idle.
struct Upcoming {
  const float* rows[2 * KEYS];
  int count;
};

struct Workspace {
  Tile tiles[BLOCK_ROWS / TILE_ROWS];
  Scores scores;
  Strips keys, values;
  Upcoming upcoming;
};

// Repeats the last token to fill a strip of keys.
void gather(const Strided<float>& states, int head, const int32_t* tokens, int n_keys, int size,
            Strips& strips) {
  for (int k = 0; k < (n_keys + STRIP - 1) / STRIP * STRIP; k++) {
    const float* from = states.find(head, tokens[std::min(k, n_keys - 1)]);
    for (int s = 0; s < size / STRIP; s++)
      std::memcpy(strips[s][k], from + s * STRIP, sizeof strips[s][k]);
  }
}

template <int N>
__attribute__((noinline)) void score_keys(const Tile& tile, const Strips& keys, int n_keys,
                                          int size, Scores& scores) {
  for (int64_t first = 0; first < n_keys; first += STRIP) {
    Floats sums[STRIP][N];
    UNROLL for (int k = 0; k < STRIP; k++)
      UNROLL for (int v = 0; v < N; v++) sums[k][v] = Floats{};
    for (int64_t s = 0; s < size / STRIP; s++) {
      const auto* strip = keys[s] + first;
#pragma GCC unroll 2
      for (int d = 0; d < STRIP; d++)
        UNROLL for (int k = 0; k < STRIP; k++)
          UNROLL for (int v = 0; v < N; v++)
            sums[k][v] += tile.query[s * STRIP + d][v] * strip[k][d];
    }
    UNROLL for (int k = 0; k < STRIP; k++)
      UNROLL for (int v = 0; v < N; v++) scores[first + k][v] = sums[k][v];
  }
}

template <int N>
void mask(const Tile& tile, int from, int n_keys, int window, Scores& scores) {
  for (int k = 0; k < n_keys; k++)
    for (int v = 0; v < N; v++) {
      const Ints distance = tile.position[v] - (from + k);
      Floats& score = scores[k][v];
      score = distance < 0 ? Floats{} - INFINITY : score;
      score = distance >= window ? Floats{} - INFINITY : score;
    }
}

// Turns the scores into softmax weights. `factor` rescales earlier sums to the new maximum score.
template <int N>
void softmax(Tile& tile, int n_keys, int size, Scores& scores, Floats (&factor)[N],
             Upcoming& upcoming) {
  Floats peak[N], sum[N] = {};
  for (int v = 0; v < N; v++) peak[v] = tile.peak[v];
  for (int k = 0; k < n_keys; k++)
    UNROLL for (int v = 0; v < N; v++) peak[v] = scores[k][v] > peak[v] ? scores[k][v] : peak[v];
  for (int k = 0; k < n_keys; k++) {
    if (upcoming.count) prefetch(upcoming.rows[--upcoming.count], size);
    UNROLL for (int v = 0; v < N; v++) {
      scores[k][v] = power_of_two(scores[k][v] - peak[v]);
      sum[v] += scores[k][v];
    }
  }
  UNROLL for (int v = 0; v < N; v++) {
    factor[v] = power_of_two(tile.peak[v] - peak[v]);
    tile.peak[v] = peak[v];
    tile.total[v] = tile.total[v] * factor[v] + sum[v];
  }
}

template <int N>
__attribute__((noinline)) void add_values(Tile& tile, const Strips& values, int n_keys, int size,
                                          const Scores& weights, const Floats (&factor)[N]) {
  for (int64_t s = 0; s < size / STRIP; s++) {
    Floats sums[STRIP][N];
    UNROLL for (int d = 0; d < STRIP; d++)
      UNROLL for (int v = 0; v < N; v++) sums[d][v] = tile.out[s * STRIP + d][v] * factor[v];
    for (int k = 0; k < n_keys; k++)
      UNROLL for (int d = 0; d < STRIP; d++)
        UNROLL for (int v = 0; v < N; v++) sums[d][v] += weights[k][v] * values[s][k][d];
    UNROLL for (int d = 0; d < STRIP; d++)
      UNROLL for (int v = 0; v < N; v++) tile.out[s * STRIP + d][v] = sums[d][v];
  }
}

// Adds the gathered keys, which start at position `from`, to the vectors that hold `n_rows` rows.
template <int N = VECTORS>
void attend_tile(Tile& tile, int n_rows, int from, const Shape& shape, Workspace& space) {
  if constexpr (N > 1)
    if (n_rows <= (N - 1) * LANES) return attend_tile<N - 1>(tile, n_rows, from, shape, space);
  const int n_keys = std::min(KEYS, tile.last_position() + 1 - from), last = from + n_keys - 1;
  if (n_keys <= 0 || tile.first_position() - last >= shape.window) return;
  score_keys<N>(tile, space.keys, n_keys, shape.size, space.scores);
  if (last > tile.first_position() || tile.last_position() - from >= shape.window)
    mask<N>(tile, from, n_keys, shape.window, space.scores);
  Floats factor[N];
  softmax(tile, n_keys, shape.size, space.scores, factor, space.upcoming);
  add_values(tile, space.values, n_keys, shape.size, space.scores, factor);
}

// Loads the queries of rows [first, end) of `chain`, as many as fit. Spare lanes repeat the last.
void start_tile(Tile& tile, const Shape& shape, const Chain& chain, int head, int first, int end,
                const Strided<float>& query) {
  const int size = shape.size, group = shape.group;
  const float scale = shape.scale * 1.44269504088896340736f;
  for (int r = 0; r < TILE_ROWS; r++) {
    const int row = std::min(first + r, end - 1);
    const float* own = query.find(head * group + row % group, chain.row + row / group);
    prefetch(own + PREFETCH_TOKENS * query.token_stride, size);
    tile.position[r / LANES][r % LANES] = chain.depth + row / group;
    UNROLL for (int d = 0; d < size; d++) tile.query[d][r / LANES][r % LANES] = own[d];
  }
  for (int v = 0; v < VECTORS; v++) {
    tile.peak[v] = Floats{} - 3e38f;  // finite, so that a fully masked step is not NaN
    tile.total[v] = Floats{};
    for (int d = 0; d < size; d++) {
      tile.query[d][v] *= scale;
      tile.out[d][v] = Floats{};
    }
  }
}

void finish_tile(Tile& tile, const Shape& shape, const Chain& chain, int head, int first, int end,
                 float* out) {
  const int size = shape.size, group = shape.group;
  for (int d = 0; d < size; d++)
    for (int v = 0; v < VECTORS; v++) tile.out[d][v] /= tile.total[v];
  for (int r = 0; r < std::min(TILE_ROWS, end - first); r++) {
    const int64_t token = chain.row + (first + r) / group;
    float* to = out + ((token * shape.n_kv + head) * group + (first + r) % group) * size;
    prefetch(to + PREFETCH_TOKENS * shape.n_kv * group * size, size);
    UNROLL for (int d = 0; d < size; d++) to[d] = tile.out[d][r / LANES][r % LANES];
  }
}

// Computes rows [first, end) of `chain`, at most BLOCK_ROWS, for one key/value head.
void attend_rows(const Shape& shape, const Chain& chain, int head, int first, int end,
                 const Strided<float>& query, const Strided<float>& key,
                 const Strided<float>& value, const int32_t* contexts, float* out) {
  thread_local std::vector<Workspace> storage(1);  // too large for some threads' stacks
  Workspace& space = storage[0];
  const int n_tiles = (end - first + TILE_ROWS - 1) / TILE_ROWS;
  for (int t = 0; t < n_tiles; t++)
    start_tile(space.tiles[t], shape, chain, head, first + t * TILE_ROWS, end, query);
  const int length = space.tiles[n_tiles - 1].last_position() + 1;
  const int oldest = std::max(0, space.tiles[0].first_position() + 1 - shape.window);
  for (int from = oldest / KEYS * KEYS; from < length; from += KEYS) {
    const int32_t* tokens = contexts + chain.context + from;
    const int n_keys = std::min(KEYS, length - from);
    gather(key, head, tokens, n_keys, shape.size, space.keys);
    gather(value, head, tokens, n_keys, shape.size, space.values);
    space.upcoming.count = 0;
    for (int k = std::min(2 * KEYS, length - from) - 1; k >= KEYS; k--)
      for (const auto* states : {&key, &value})
        space.upcoming.rows[space.upcoming.count++] = states->find(head, tokens[k]);
    for (int t = 0; t < n_tiles; t++)
      attend_tile(space.tiles[t], end - first - t * TILE_ROWS, from, shape, space);
  }
  for (int t = 0; t < n_tiles; t++)
    finish_tile(space.tiles[t], shape, chain, head, first + t * TILE_ROWS, end, out);
}

}  // namespace

extern "C" {

// A chain's context lists the key index of each position. The head size is a multiple of 8.
void attend(const Shape* shape, const Strided<float>* query, const Strided<float>* key,
            const Strided<float>* value, const Chain* chains, const int32_t* contexts,
            const Work* works, float* out) {
  // The tiles of a block share each copy of the keys, unless that would leave threads idle.
  const int step = shape->n_kv * shape->n_work < 4 * shape->threads ? TILE_ROWS : BLOCK_ROWS;
#pragma omp parallel for collapse(3) schedule(dynamic) num_threads(shape->threads)
  for (int head = 0; head < shape->n_kv; head++)
    for (int i = 0; i < shape->n_work; i++)
      for (int offset = 0; offset < BLOCK_ROWS; offset += step) {
        const Work& work = works[i];
        const int first = work.row + offset, end = work.row + std::min(offset + step, work.n_rows);
        if (first >= end) continue;
        attend_rows(*shape, chains[work.chain], head, first, end, *query, *key, *value, contexts,
                    out);
      }
}

int block_rows() { return BLOCK_ROWS; }

}  // extern "C"
