// A Gated DeltaNet layer between its projections: convolution, recurrence and gated norm.
//
// The recurrence advances one token at a time, so its state can be taken at any position, and a
// token's result does not depend on where a piece starts. Arithmetic and the state are float32.
// One thread computes a key head and its value heads. Head sizes are multiples of 32.

#include <algorithm>
#include <cmath>

#include "vectors.h"

namespace {

constexpr int MAX_HEAD_SIZE = 256;
constexpr int BLOCK = 32;            // Tokens whose inputs are prepared at once.
constexpr int COLUMNS = 2 * LANES;   // Columns of a state that stay in the L1 cache for a block.
constexpr float MIN_DECAY = 1e-20f;  // A smaller one would produce slow subnormal numbers.
constexpr float L2_EPSILON = 1e-6f;

template <typename T>
struct Arguments {
  const T *mixed, *gates, *output_gate;
  const float *taps, *log_rate, *step_bias, *norm_weight;
  T* out;
  int64_t mixed_stride, gates_stride;
  int64_t n_key_heads, n_value_heads, key_size, value_size, n_taps, n_threads;
  float norm_epsilon;
};

// One head's inputs for a block of tokens. The recurrence overwrites `value` with its output.
struct alignas(64) Block {
  float query[BLOCK][MAX_HEAD_SIZE], key[BLOCK][MAX_HEAD_SIZE], value[BLOCK][MAX_HEAD_SIZE];
  float decay[BLOCK], strength[BLOCK];
};

// A value for each of `COLUMNS` columns.
struct Row {
  Floats low, high;
};

float to_float(float x) { return x; }

float to_float(bf16 x) {
  const uint32_t bits = static_cast<uint32_t>(x) << 16;
  float wide;
  std::memcpy(&wide, &bits, sizeof wide);
  return wide;
}

Floats silu(Floats x) { return x / (1.0f + power_of_two(x * -1.44269504088896340736f)); }

float sum_squares(const float* x, int size) {
  Floats squares{};
  for (int i = 0; i < size; i += LANES) squares += load(x + i) * load(x + i);
  float sum = 0.0f;
  for (int lane = 0; lane < LANES; lane++) sum += squares[lane];
  return sum;
}

void scale_to_length(float* x, int size, float length) {
  const float factor = length / std::sqrt(sum_squares(x, size) + L2_EPSILON);
  for (int i = 0; i < size; i += LANES) store(x + i, load(x + i) * factor);
}

// Writes the activated convolution of `size` channels from `first` on. `window` holds the indices
// of the `n_taps` tokens that it reads, of which those before the start of a chat are negative.
template <typename T>
void convolve(const Arguments<T>& a, const int64_t* window, int64_t first, int size, float* out) {
  const int64_t n_channels = 2 * a.n_key_heads * a.key_size + a.n_value_heads * a.value_size;
  for (int i = 0; i < size; i += LANES) {
    Floats sum{};
    for (int tap = 0; tap < a.n_taps; tap++)
      if (window[tap] >= 0)
        sum += load(a.mixed + window[tap] * a.mixed_stride + first + i) *
               load(a.taps + tap * n_channels + first + i);
    store(out + i, silu(sum));
  }
}

template <typename T>
void read_gates(const Arguments<T>& a, int64_t token, int head, float& strength, float& decay) {
  const T* gates = a.gates + token * a.gates_stride;
  strength = 1.0f / (1.0f + std::exp(-to_float(gates[head])));
  const float logit = to_float(gates[a.n_value_heads + head]) + a.step_bias[head];
  const float step = logit > 20.0f ? logit : std::log1p(std::exp(logit));
  decay = std::exp(-std::exp(a.log_rate[head]) * step);
  if (decay < MIN_DECAY) decay = 0.0f;
}

// Sets state = decay * state + key x delta, and returns what the new state recalls for `next_key`.
// With READS, it also writes what the state recalls for `query` to `out`.
template <bool READS>
Row advance(Row* state, int size, float decay, const float* key, Row delta, const float* next_key,
            const float* query, float* out) {
  Row next{}, read{};
  for (int i = 0; i < size; i++) {
    const Floats low = state[i].low * decay + delta.low * key[i];
    const Floats high = state[i].high * decay + delta.high * key[i];
    next.low += low * next_key[i];
    next.high += high * next_key[i];
    if (READS) {
      read.low += low * query[i];
      read.high += high * query[i];
    }
    state[i] = {low, high};
  }
  if (READS) {
    store(out, read.low);
    store(out + LANES, read.high);
  }
  return next;
}

// Runs the delta rule on `COLUMNS` columns of a state. The first `n_replayed` tokens get no output.
void recur(Block& b, int n_tokens, int n_replayed, int size, int column, Row* state) {
  Row recalled = advance<false>(state, size, 1.0f, b.key[0], Row{}, b.key[0], nullptr, nullptr);
  for (int t = 0; t < n_tokens; t++) {
    float* value = b.value[t] + column;
    const Row delta{(load(value) - recalled.low * b.decay[t]) * b.strength[t],
                    (load(value + LANES) - recalled.high * b.decay[t]) * b.strength[t]};
    const float* next_key = b.key[std::min(t + 1, n_tokens - 1)];
    const auto step = t < n_replayed ? advance<false> : advance<true>;
    recalled = step(state, size, b.decay[t], b.key[t], delta, next_key, b.query[t], value);
  }
}

template <typename T>
void write_gated_norm(const Arguments<T>& a, const float* x, int64_t row, int head) {
  const int size = a.value_size;
  const float factor = 1.0f / std::sqrt(sum_squares(x, size) / size + a.norm_epsilon);
  const int64_t at = (row * a.n_value_heads + head) * size;
  for (int i = 0; i < size; i += LANES) {
    const Floats normalized = load(x + i) * factor * load(a.norm_weight + i);
    store(a.out + at + i, normalized * silu(load(a.output_gate + at + i)));
  }
}

// Scans `n_tokens` for one key head. Token t's output, unless it is replayed, goes to `row + t`.
template <typename T>
void scan_block(const Arguments<T>& a, const int64_t* tokens, float* states, int key_head,
                int n_tokens, int n_replayed, int64_t row) {
  Block b;
  const int size = a.key_size, group = a.n_value_heads / a.n_key_heads;
  for (int t = 0; t < n_tokens; t++) {
    convolve(a, tokens + t, (a.n_key_heads + key_head) * size, size, b.key[t]);
    scale_to_length(b.key[t], size, 1.0f);
  }
  for (int t = n_replayed; t < n_tokens; t++) {
    convolve(a, tokens + t, key_head * size, size, b.query[t]);
    scale_to_length(b.query[t], size, 1.0f / std::sqrt(static_cast<float>(size)));
  }
  for (int head = key_head * group; head < (key_head + 1) * group; head++) {
    const int64_t first_channel = 2 * a.n_key_heads * size + head * a.value_size;
    for (int t = 0; t < n_tokens; t++) {
      convolve(a, tokens + t, first_channel, a.value_size, b.value[t]);
      read_gates(a, tokens[t + a.n_taps - 1], head, b.strength[t], b.decay[t]);
    }
    for (int column = 0; column < a.value_size; column += COLUMNS) {
      float* state = states + (head * a.value_size + column) * size;
      recur(b, n_tokens, n_replayed, size, column, reinterpret_cast<Row*>(state));
    }
    for (int t = n_replayed; t < n_tokens; t++) write_gated_norm(a, b.value[t], row + t, head);
  }
}

// Scans one piece, and updates `states` in place. `tokens` starts `n_taps - 1` tokens before it.
template <typename T>
void scan(const Arguments<T>& a, const int64_t* tokens, float* states, int n_tokens, int n_replayed,
          int first_row) {
#pragma omp parallel for num_threads(a.n_threads)
  for (int key_head = 0; key_head < a.n_key_heads; key_head++)
    for (int at = 0; at < n_tokens; at += BLOCK)
      scan_block(a, tokens + at, states, key_head, std::min(BLOCK, n_tokens - at),
                 std::max(0, n_replayed - at), first_row - n_replayed + at);
}

}  // namespace

#define EXPORT(T, SUFFIX)                                                                          \
  void scan_##SUFFIX(const void* arguments, const int64_t* tokens, float* states, int n_tokens,    \
                     int n_replayed, int first_row) {                                              \
    const auto& typed = *static_cast<const Arguments<T>*>(arguments);                              \
    scan(typed, tokens, states, n_tokens, n_replayed, first_row);                                  \
  }

extern "C" {
EXPORT(float, float32)
EXPORT(bf16, bfloat16)
}
