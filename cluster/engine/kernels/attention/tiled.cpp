// Attention over the segments of a batch, in bfloat16 tiles on a CPU.
//
// Flash attention (Dao, 2023: arXiv 2307.08691) with float32 scores, softmax and sums. The query
// heads of a key head share one block of rows, and each span of keys and values is laid out once
// for all chains that see it. A row's arithmetic depends only on its own context: key blocks count
// from position 0, and masked keys add exactly zero.
//
// This needs AVX512-BF16, and uses AMX for tile products where the CPU has it. See tiled.py for the
// shape legend.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>

#include "simd.h"
#include "tiled_arguments.h"

constexpr int TILE = 16 * 32;  // elements per tile: 16 x 16 pairs of bfloat16

#ifdef __AMX_BF16__
#include "product_amx.h"
#else
#include "product_avx512.h"
#endif

namespace {

constexpr int ROWS = 32;         // query rows of a block
constexpr int SPAN = 32;         // keys that are laid out together
constexpr int KEYS = 128;        // keys of a softmax step
constexpr int MAX_SIZE = 256;    // the largest head size

// Returns a mask over the 16 indices that start at `from`, with a bit set for each index below n.
inline __mmask16 lanes(int n, int from) {
  return static_cast<__mmask16>((1u << std::clamp(n - from, 0, 16)) - 1);
}

struct Block {
  alignas(64) bf16 query[ROWS * MAX_SIZE];
  alignas(64) float scores[ROWS * KEYS];
  alignas(64) bf16 weights[ROWS * KEYS];
  alignas(64) float out[ROWS * MAX_SIZE];
  float peak[ROWS];  // the largest score so far, as a base-2 exponent
  float total[ROWS];
};

// Turns one row's scores into weights, and rescales its running sums to the new peak.
// The row attends to the keys [hidden, seen) of the current block of keys.
void softmax(Block& block, int row, int hidden, int seen, int width, float scale, int size) {
  const auto visible = [&](int i) -> __mmask16 { return lanes(seen, i) & ~lanes(hidden, i); };
  const float* scores = block.scores + row * KEYS;
  bf16* weights = block.weights + row * KEYS;
  if (seen <= hidden) {
    std::memset(weights, 0, sizeof(bf16) * width);
    return;
  }
  __m512 most = _mm512_set1_ps(-INFINITY);
  for (int i = 0; i < seen; i += 16)
    most = _mm512_mask_max_ps(most, visible(i), most, _mm512_load_ps(scores + i));
  const float peak = _mm512_reduce_max_ps(most) * scale, before = block.peak[row];
  if (peak > before) {
    block.peak[row] = peak;
    if (before > -INFINITY) {
      const __m512 factor = exp2(_mm512_set1_ps(before - peak));
      block.total[row] *= _mm512_cvtss_f32(factor);
      for (float* out = block.out + row * size; out < block.out + (row + 1) * size; out += 16)
        _mm512_store_ps(out, _mm512_mul_ps(_mm512_load_ps(out), factor));
    }
  }
  const __m512 top = _mm512_set1_ps(block.peak[row]), factor = _mm512_set1_ps(scale);
  __m512 sum = _mm512_setzero_ps();
  for (int i = 0; i < width; i += 32) {
    const __m512 low = _mm512_maskz_mov_ps(
        visible(i), exp2(_mm512_fmsub_ps(_mm512_load_ps(scores + i), factor, top)));
    const __m512 high = _mm512_maskz_mov_ps(
        visible(i + 16), exp2(_mm512_fmsub_ps(_mm512_load_ps(scores + i + 16), factor, top)));
    sum = _mm512_add_ps(sum, _mm512_add_ps(low, high));
    _mm512_store_si512(weights + i, (__m512i)_mm512_cvtne2ps_pbh(high, low));
  }
  block.total[row] += _mm512_reduce_add_ps(sum);
}

// Packs keys for tile products: each of 16 columns is a key, and each row a pair of dimensions.
void lay_out_keys(const bf16* key, int64_t stride, int n, int size, bf16* to) {
  const __m512i step = _mm512_mullo_epi32(
      _mm512_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15),
      _mm512_set1_epi32(static_cast<int>(stride)));
  for (int half = 0; half < 2; half++)
    for (int pair = 0; pair < size / 2; pair++) {
      const bf16* from = key + 16 * half * stride + 2 * pair;
      const __m512i words = _mm512_mask_i32gather_epi32(_mm512_setzero_si512(),
                                                        lanes(n, 16 * half), step, from, 2);
      _mm512_store_si512(to + (pair / 16 * 2 + half) * TILE + pair % 16 * 32, words);
    }
}

// Packs values for tile products: each column is a dimension, and each row a pair of tokens.
void lay_out_values(const bf16* value, int64_t stride, int n, int size, bf16* to) {
  for (int pair = 0; pair < 16; pair++)
    for (int i = 0; i < size; i += 16) {
      __m512i both = _mm512_setzero_si512();
      for (int odd = 0; odd < 2; odd++)
        if (2 * pair + odd < n) {
          const bf16* from = value + (2 * pair + odd) * stride + i;
          const __m512i wide = _mm512_cvtepu16_epi32(_mm256_loadu_si256((const __m256i*)from));
          both = _mm512_or_si512(both, _mm512_slli_epi32(wide, 16 * odd));
        }
      _mm512_store_si512(to + i / 16 * TILE + 32 * pair, both);
    }
}

}  // namespace

extern "C" {

// spans [n_spans, SPAN] holds key indices, padded with -1. A chain's context lists its spans.
// workspace holds 2 * n_kv * n_spans * SPAN * size elements.
void attend(const Shape* shape, const Strided<bf16>* query, const Strided<bf16>* key,
            const Strided<bf16>* value, const Chain* chains, const int32_t* contexts,
            const Work* works, bf16* out, const int32_t* spans, int n_spans, bf16* workspace) {
  const int size = shape->size, group = shape->group, n_kv = shape->n_kv, window = shape->window;
  const int64_t area = SPAN * size;
  const float scale = shape->scale * LOG2E;
  bf16 *keys = workspace, *values = workspace + n_kv * area * n_spans;

  const auto one_block = [&](const Work& work, int head, Block& block) {
    const Chain& chain = chains[work.chain];
    const auto position = [&](int r) { return chain.depth + (work.row + r) / group; };
    for (int r = 0; r < ROWS; r++) {
      bf16* to = block.query + r * size;
      if (r < work.n_rows) {
        const int token = chain.row + (work.row + r) / group;
        std::memcpy(to, query->find(head * group + (work.row + r) % group, token),
                    sizeof(bf16) * size);
      } else {
        std::memset(to, 0, sizeof(bf16) * size);
      }
      block.peak[r] = -INFINITY;
      block.total[r] = 0;
    }
    std::memset(block.out, 0, sizeof(float) * ROWS * size);
    const int length = position(work.n_rows - 1) + 1;
    for (int from = std::max(0, position(0) + 1 - window) / KEYS * KEYS; from < length;
         from += KEYS) {
      const int width = std::min(KEYS, (length - from + SPAN - 1) / SPAN * SPAN);
      const int32_t* step = contexts + chain.context + from / SPAN;
      const auto offset = [&](int i) { return (int64_t{head} * n_spans + step[i]) * area; };
      for (int at = 0; at < width; at += SPAN) {
        const bf16* span = keys + offset(at / SPAN);
        Products::multiply(block.query, size, [&](int i) { return span + 2 * TILE * i; },
                           size / 32, block.scores + at, KEYS, false, work.n_rows);
      }
      for (int r = 0; r < work.n_rows; r++) {
        const int seen = position(r) + 1 - from;
        softmax(block, r, std::clamp(seen - window, 0, width), std::clamp(seen, 0, width), width,
                scale, size);
      }
      for (int d = 0; d < size; d += 32)
        Products::multiply(block.weights, KEYS,
                           [&](int i) { return values + offset(i) + d / 16 * TILE; },
                           width / SPAN, block.out + d, size, true, work.n_rows);
    }
    for (int r = 0; r < work.n_rows; r++) {
      const int64_t token = chain.row + (work.row + r) / group;
      bf16* to = out + ((token * n_kv + head) * group + (work.row + r) % group) * size;
      const __m512 factor = _mm512_set1_ps(1.0f / block.total[r]);
      for (int d = 0; d < size; d += 16)
        store(to + d, _mm512_mul_ps(_mm512_load_ps(block.out + r * size + d), factor));
    }
  };

#pragma omp parallel num_threads(shape->threads)
  {
    const Products products;
    Block block;
    std::memset(block.weights, 0, sizeof block.weights);  // for rows that have no query
#pragma omp for collapse(2) schedule(static)
    for (int head = 0; head < n_kv; head++)
      for (int i = 0; i < n_spans; i++) {
        bf16 gathered[SPAN * MAX_SIZE];
        const auto gather = [&](const Strided<bf16>& states) {
          int n = 0;
          for (; n < SPAN && spans[i * SPAN + n] >= 0; n++)
            std::memcpy(gathered + n * size, states.find(head, spans[i * SPAN + n]),
                        sizeof(bf16) * size);
          return n;
        };
        const int64_t to = (int64_t{head} * n_spans + i) * area;
        lay_out_keys(gathered, size, gather(*key), size, keys + to);
        lay_out_values(gathered, size, gather(*value), size, values + to);
      }
#pragma omp for collapse(2) schedule(dynamic, 2)
    for (int head = 0; head < n_kv; head++)
      for (int i = 0; i < shape->n_work; i++) one_block(works[i], head, block);
  }
}

int block_rows() { return ROWS; }

}  // extern "C"
