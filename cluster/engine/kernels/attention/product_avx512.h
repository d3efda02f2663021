// Products of bfloat16 tiles with AVX512-BF16, for tiled.cpp on CPUs without AMX.
#pragma once

#include <cstring>

#include "simd.h"

class Products {
 public:
  // Computes c (+)= a b for 32 rows and 32 columns. b(i) is the pair of tiles for 32 rows of b.
  // Only the first n_rows rows are needed. Each row is summed in the order of b's rows.
  template <class Tiles>
  static void multiply(const bf16* a, int a_stride, Tiles b, int steps,
                       float* c, int c_stride, bool add, int n_rows) {
    for (int row = 0; row < n_rows; row += STRIP)
      strip(a + row * a_stride, a_stride, b, steps, c + row * c_stride, c_stride, add);
  }

 private:
  static constexpr int STRIP = 8;  // rows whose sums stay in registers

  template <class Tiles>
  static void strip(const bf16* a, int a_stride, Tiles b, int steps, float* c,
                    int c_stride, bool add) {
    __m512 left[STRIP], right[STRIP];
    for (int r = 0; r < STRIP; r++) {
      left[r] = add ? _mm512_load_ps(c + r * c_stride) : _mm512_setzero_ps();
      right[r] = add ? _mm512_load_ps(c + r * c_stride + 16) : _mm512_setzero_ps();
    }
    for (int i = 0; i < steps; i++)
      for (int pair = 0; pair < 16; pair++) {
        const bf16* at = b(i) + 32 * pair;
        const __m512bh first = (__m512bh)_mm512_load_si512(at);
        const __m512bh second = (__m512bh)_mm512_load_si512(at + TILE);
        for (int r = 0; r < STRIP; r++) {
          int32_t both;
          std::memcpy(&both, a + r * a_stride + 32 * i + 2 * pair, sizeof both);
          const __m512bh spread = (__m512bh)_mm512_set1_epi32(both);
          left[r] = _mm512_dpbf16_ps(left[r], spread, first);
          right[r] = _mm512_dpbf16_ps(right[r], spread, second);
        }
      }
    for (int r = 0; r < STRIP; r++) {
      _mm512_store_ps(c + r * c_stride, left[r]);
      _mm512_store_ps(c + r * c_stride + 16, right[r]);
    }
  }
};
