// Attention over the chains of a batch in float32, in the compiler's portable vector types.
//
// Each vector lane holds one query row, so the softmax needs no reduction across lanes, and keys
// are read in place. A row's arithmetic depends only on its own context: key blocks count
// from position 0, and masked keys add exactly zero.

#include <algorithm>
#include <cmath>
#include <cstdint>

#include "tiled_arguments.h"

namespace {

#if defined(__AVX512F__)
constexpr int LANES = 16, STRIP = 8;
#elif defined(__AVX2__)
constexpr int LANES = 8, STRIP = 4;
#else
constexpr int LANES = 4, STRIP = 4;
#endif
constexpr int VECTORS = 2, ROWS = VECTORS * LANES;  // STRIP * VECTORS sums stay in registers
constexpr int KEYS = 64, MAX_SIZE = 256;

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

struct Block {
  Floats query[MAX_SIZE][VECTORS], out[MAX_SIZE][VECTORS], scores[KEYS][VECTORS];
  Floats peak[VECTORS], total[VECTORS];
  Ints position[VECTORS];
  const float *keys[KEYS], *values[KEYS];
};

void score_keys(Block& block, int n_keys, int size) {
  for (int first = 0; first < n_keys; first += STRIP) {
    Floats sums[STRIP][VECTORS] = {};
    for (int d = 0; d < size; d++)
      for (int k = 0; k < STRIP; k++)
        for (int v = 0; v < VECTORS; v++) sums[k][v] += block.query[d][v] * block.keys[first + k][d];
    for (int k = 0; k < STRIP; k++)
      for (int v = 0; v < VECTORS; v++) block.scores[first + k][v] = sums[k][v];
  }
}

// Turns the scores into softmax weights, and rescales the running sums to the new maximum score.
void softmax(Block& block, int from, int n_keys, int window, int size) {
  for (int v = 0; v < VECTORS; v++) {
    Floats peak = block.peak[v], sum = {};
    for (int k = 0; k < n_keys; k++) {
      const Ints distance = block.position[v] - (from + k);
      Floats& score = block.scores[k][v];
      score = distance < 0 ? Floats{} - INFINITY : score;
      score = distance >= window ? Floats{} - INFINITY : score;
      peak = score > peak ? score : peak;
    }
    for (int k = 0; k < n_keys; k++) {
      block.scores[k][v] = power_of_two(block.scores[k][v] - peak);
      sum += block.scores[k][v];
    }
    const Floats factor = power_of_two(block.peak[v] - peak);
    block.peak[v] = peak;
    block.total[v] = block.total[v] * factor + sum;
    for (int d = 0; d < size; d++) block.out[d][v] *= factor;
  }
}

void add_values(Block& block, int n_keys, int size) {
  for (int first = 0; first < size; first += STRIP) {
    Floats sums[STRIP][VECTORS];
    for (int d = 0; d < STRIP; d++)
      for (int v = 0; v < VECTORS; v++) sums[d][v] = block.out[first + d][v];
    for (int k = 0; k < n_keys; k++)
      for (int d = 0; d < STRIP; d++)
        for (int v = 0; v < VECTORS; v++)
          sums[d][v] += block.scores[k][v] * block.values[k][first + d];
    for (int d = 0; d < STRIP; d++)
      for (int v = 0; v < VECTORS; v++) block.out[first + d][v] = sums[d][v];
  }
}

}  // namespace

extern "C" {

// A chain's context lists the key index of each position. The head size is a multiple of 8.
void attend(const Shape* shape, const Strided<float>* query, const Strided<float>* key,
            const Strided<float>* value, const Chain* chains, const int32_t* contexts,
            const Work* works, float* out) {
  const int size = shape->size, group = shape->group, n_kv = shape->n_kv, window = shape->window;
  const float scale = shape->scale * 1.44269504088896340736f;
#pragma omp parallel for collapse(2) schedule(dynamic, 2) num_threads(shape->threads)
  for (int head = 0; head < n_kv; head++)
    for (int i = 0; i < shape->n_work; i++) {
      Block block;
      const Work& work = works[i];
      const Chain& chain = chains[work.chain];
      for (int r = 0; r < ROWS; r++) {
        const int row = work.row + std::min(r, work.n_rows - 1);
        const float* own = query->find(head * group + row % group, chain.row + row / group);
        block.position[r / LANES][r % LANES] = chain.depth + row / group;
        for (int d = 0; d < size; d++) block.query[d][r / LANES][r % LANES] = own[d] * scale;
      }
      for (int v = 0; v < VECTORS; v++) {
        block.peak[v] = Floats{} - 3e38f;  // finite, so that a fully masked step is not NaN
        block.total[v] = Floats{};
        for (int d = 0; d < size; d++) block.out[d][v] = Floats{};
      }
      const int length = block.position[VECTORS - 1][LANES - 1] + 1;
      const int oldest = std::max(0, block.position[0][0] + 1 - window);
      for (int from = oldest / KEYS * KEYS; from < length; from += KEYS) {
        const int n_keys = std::min(KEYS, length - from);
        for (int k = 0; k < KEYS; k++) {
          const int token = contexts[chain.context + from + std::min(k, n_keys - 1)];
          block.keys[k] = key->find(head, token);
          block.values[k] = value->find(head, token);
        }
        score_keys(block, n_keys, size);
        softmax(block, from, n_keys, window, size);
        add_values(block, n_keys, size);
      }
      for (int d = 0; d < size; d++)
        for (int v = 0; v < VECTORS; v++) block.out[d][v] /= block.total[v];
      for (int r = 0; r < work.n_rows; r++) {
        const int64_t token = chain.row + (work.row + r) / group;
        float* to = out + ((token * n_kv + head) * group + (work.row + r) % group) * size;
        for (int d = 0; d < size; d++) to[d] = block.out[d][r / LANES][r % LANES];
      }
    }
}

int block_rows() { return ROWS; }

}  // extern "C"
