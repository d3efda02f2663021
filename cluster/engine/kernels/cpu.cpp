// The steps of a decoder layer between its matmuls and its attention, in float32 and bfloat16.
//
// Each kernel is one pass over memory. One thread computes a whole row, with the same instructions
// for every row. Widths are multiples of 32, so no loop has a scalar tail. Arithmetic is float32.

#include <cmath>

#include "vectors.h"

namespace {

template <typename T>
Floats round_to(Floats x) {
  return sizeof(T) == sizeof(float) ? x : widen(narrow(x));
}

constexpr float LOG2E = 1.44269504088896340736f;

// Returns the factor that gives `x` a root mean square of 1.
template <typename T>
float find_norm_factor(const T* x, int width, float eps) {
  Floats even{}, odd{};
  for (int i = 0; i < width; i += 2 * LANES) {
    const Floats a = load(x + i), b = load(x + i + LANES);
    even += a * a;
    odd += b * b;
  }
  const Floats squares = even + odd;
  float sum = 0.0f;
  for (int lane = 0; lane < LANES; lane++) sum += squares[lane];
  return 1.0f / std::sqrt(sum / static_cast<float>(width) + eps);
}

// Normalizes, rounds to T and then multiplies by `weight`, in the same order as Transformers' Llama.
template <typename T>
void rms_norm(const T* x, const T* weight, int width, float eps, T* out) {
  const float factor = find_norm_factor(x, width, eps);
  for (int i = 0; i < width; i += LANES)
    store(out + i, load(weight + i) * round_to<T>(load(x + i) * factor));
}

// Adds `delta`, if given, to x [rows, width] in place, and writes the norm of the sum to `out`.
template <typename T>
void add_norm(T* x, const T* delta, const T* weight, int rows, int width, float eps, T* out,
              int threads) {
#pragma omp parallel for num_threads(threads)
  for (int64_t row = 0; row < rows; row++) {
    T* at = x + row * width;
    if (delta)
      for (int i = 0; i < width; i += LANES)
        store(at + i, load(at + i) + load(delta + row * width + i));
    rms_norm(at, weight, width, eps, out + row * width);
  }
}

// Rotates the queries and keys of qkv [rows, queries + 2 * keys, size] in place by cosine and sine
// [rows, size]. If the weights are given, each head is normalized first.
template <typename T>
void rotate(T* qkv, const T* cosine, const T* sine, const T* query_weight, const T* key_weight,
            int rows, int queries, int keys, int size, float eps, int threads) {
  const int half = size / 2;
#pragma omp parallel for num_threads(threads)
  for (int64_t row = 0; row < rows; row++)
    for (int head = 0; head < queries + keys; head++) {
      T* at = qkv + (row * (queries + 2 * keys) + head) * size;
      const T *c = cosine + row * size, *s = sine + row * size;
      const T* weight = head < queries ? query_weight : key_weight;
      if (weight) rms_norm(at, weight, size, eps, at);
      for (int i = 0; i < half; i += LANES) {
        const Floats low = load(at + i), high = load(at + half + i);
        store(at + i, low * load(c + i) - high * load(s + i));
        store(at + half + i, high * load(c + half + i) + low * load(s + half + i));
      }
    }
}

// Writes silu(gate) * up of gate_up [rows, 2 * width] to out [rows, width].
template <typename T>
void silu_mul(const T* gate_up, int rows, int width, T* out, int threads) {
#pragma omp parallel for num_threads(threads)
  for (int64_t row = 0; row < rows; row++)
    for (int i = 0; i < width; i += LANES) {
      const T* at = gate_up + 2 * row * width + i;
      const Floats gate = load(at), up = load(at + width);
      store(out + row * width + i, gate / (1.0f + power_of_two(gate * -LOG2E)) * up);
    }
}

// Writes the norm of x [rows, width], times `offset + weight` if that is given, to `out`.
template <typename T>
void norm(const T* x, const T* weight, int rows, int width, float offset, float eps, T* out,
          int threads) {
#pragma omp parallel for num_threads(threads)
  for (int64_t row = 0; row < rows; row++) {
    const T* at = x + row * width;
    const float factor = find_norm_factor(at, width, eps);
    for (int i = 0; i < width; i += LANES) {
      const Floats gain = weight ? offset + load(weight + i) : splat(1.0f);
      store(out + row * width + i, load(at + i) * factor * gain);
    }
  }
}

// Sets gate [rows, width] to its activation times `up`. Both activations are x * sigmoid(p(x)), in
// which p is x for SiLU, and a cubic polynomial for GELU's tanh form.
template <typename T>
void gate_mul(T* gate, const T* up, int rows, int width, bool is_gelu, int threads) {
  const float linear = -LOG2E * (is_gelu ? 1.5957691216057308f : 1.0f);
  const float cubic = is_gelu ? 0.044715f * linear : 0.0f;
#pragma omp parallel for num_threads(threads)
  for (int64_t row = 0; row < rows; row++)
    for (int64_t i = row * width; i < (row + 1) * width; i += LANES) {
      const Floats x = load(gate + i), exponent = (cubic * x * x + linear) * x;
      store(gate + i, x / (1.0f + power_of_two(exponent)) * load(up + i));
    }
}

}  // namespace

#define EXPORT(T, SUFFIX)                                                                          \
  void add_norm_##SUFFIX(T* x, T* delta, T* weight, int rows, int width, float eps, T* out,        \
                         int threads) {                                                            \
    add_norm(x, delta, weight, rows, width, eps, out, threads);                                    \
  }                                                                                                \
  void rotate_##SUFFIX(T* qkv, T* cosine, T* sine, T* query_weight, T* key_weight, int rows,       \
                       int queries, int keys, int size, float eps, int threads) {                  \
    rotate(qkv, cosine, sine, query_weight, key_weight, rows, queries, keys, size, eps, threads);  \
  }                                                                                                \
  void silu_mul_##SUFFIX(T* gate_up, int rows, int width, T* out, int threads) {                   \
    silu_mul(gate_up, rows, width, out, threads);                                                  \
  }                                                                                                \
  void norm_##SUFFIX(T* x, T* weight, int rows, int width, float offset, float eps, T* out,        \
                     int threads) {                                                                \
    norm(x, weight, rows, width, offset, eps, out, threads);                                       \
  }                                                                                                \
  void gate_mul_##SUFFIX(T* gate, T* up, int rows, int width, int is_gelu, int threads) {          \
    gate_mul(gate, up, rows, width, is_gelu, threads);                                             \
  }

extern "C" {
EXPORT(float, float32)
EXPORT(bf16, bfloat16)
}
