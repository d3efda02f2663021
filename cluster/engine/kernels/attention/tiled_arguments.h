// The arguments that both CPU attention kernels take. tiled.py builds them.
#pragma once

#include <cstdint>

template <class Number>
struct Strided {
  const Number* data;
  int64_t head_stride, token_stride;

  const Number* find(int64_t head, int64_t token) const {
    return data + head * head_stride + token * token_stride;
  }
};

struct Chain {
  int32_t row, depth;
  int32_t context;  // where the chain's context starts in the list of all contexts
};

// A block of query rows. Within a chain, row = token * group + head within the group.
struct Work {
  int32_t chain, row, n_rows;
};

struct Shape {
  int32_t n_kv, group, size, window, n_work, threads;
  float scale;
};
