// Float32 vectors of the CPU's width, through the vector extensions of GCC and Clang.
#pragma once

#include <cstdint>
#include <cstring>

#ifdef __AVX512BF16__
#include <immintrin.h>
#endif

#if defined(__AVX512F__)
constexpr int LANES = 16;
#elif defined(__AVX2__)
constexpr int LANES = 8;
#else
constexpr int LANES = 4;
#endif

using bf16 = uint16_t;
typedef float Floats __attribute__((vector_size(4 * LANES)));
typedef uint32_t Words __attribute__((vector_size(4 * LANES)));
typedef uint16_t Halves __attribute__((vector_size(2 * LANES)));

inline Floats splat(float x) { return Floats{} + x; }

inline Floats widen(Halves x) {
#ifdef __AVX512BF16__
  return (Floats)_mm512_slli_epi32(_mm512_cvtepu16_epi32((__m256i)x), 16);
#else
  return (Floats)(__builtin_convertvector(x, Words) << 16);
#endif
}

// Rounds to the nearest bfloat16, ties to even.
inline Halves narrow(Floats x) {
#ifdef __AVX512BF16__
  return (Halves)_mm512_cvtneps_pbh((__m512)x);
#else
  const Words bits = (Words)x, nearest = (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
  return __builtin_convertvector(x == x ? nearest : Words{} + 0x7fc0, Halves);
#endif
}

inline Floats load(const float* at) {
  Floats x;
  std::memcpy(&x, at, sizeof x);
  return x;
}

inline Floats load(const bf16* at) {
  Halves x;
  std::memcpy(&x, at, sizeof x);
  return widen(x);
}

inline void store(float* at, Floats x) { std::memcpy(at, &x, sizeof x); }

inline void store(bf16* at, Floats x) {
  const Halves narrowed = narrow(x);
  std::memcpy(at, &narrowed, sizeof narrowed);
}

// Returns 2^x with a relative error of 2e-7, for x clamped to the range of normal numbers.
inline Floats power_of_two(Floats x) {
  x = x > 126.0f ? splat(126.0f) : x;
  x = x < -126.0f ? splat(-126.0f) : x;
  constexpr float SHIFT = 12582912.0f;  // Adding 1.5 * 2^23 rounds to an integer in the low bits.
  const Floats shifted = x + SHIFT, part = x - (shifted - SHIFT);
  Floats y = part * 0.001327647129073739f + 0.009675540961325169f;
  y = y * part + 0.05550713092088699f;
  y = y * part + 0.24022120237350464f;
  y = y * part + 0.6931469440460205f;
  y = y * part + 1.0f;
  return y * (Floats)(((Words)shifted + 127) << 23);
}
