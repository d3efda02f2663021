// Device memory and pinned memory. Both are mapped lazily, so untouched bytes take no RAM.
#include "emulator.h"

#include <pthread.h>
#include <sys/mman.h>

// CONTEXT_BYTES is about what a process with Llama-3-8B held outside torch's allocator on an H200.
enum { PAGE_BYTES = 2 << 20, CONTEXT_BYTES = 800 << 20, MAX_BLOCKS = 65536, MAX_READ_BYTES = 4 << 20 };

typedef struct {
  char *start;
  size_t size;
  enum cudaMemoryType type;
} Block;

static Block blocks[MAX_BLOCKS];
static int n_blocks;
static size_t used_bytes = CONTEXT_BYTES;
// The highest value of used_bytes, and the memory of other processes. Tests set both.
size_t emulated_peak_bytes, emulated_foreign_bytes;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

// The caller holds the lock.
static Block *find_block(const char *pointer) {
  for (Block *block = blocks; block < blocks + n_blocks; block++)
    if (block->start <= pointer && pointer < block->start + block->size) return block;
  return NULL;
}

static enum cudaMemoryType find_type(const void *pointer) {
  pthread_mutex_lock(&lock);
  Block *block = find_block(pointer);
  enum cudaMemoryType type = block ? block->type : cudaMemoryTypeUnregistered;
  pthread_mutex_unlock(&lock);
  return type;
}

static cudaError_t allocate(void **pointer, size_t size, enum cudaMemoryType type) {
  size_t charged = type == cudaMemoryTypeDevice ? size : 0;
  void *start = MAP_FAILED;
  pthread_mutex_lock(&lock);
  if (n_blocks < MAX_BLOCKS && used_bytes + emulated_foreign_bytes + charged <= emulated_total_bytes())
    start = mmap(NULL, size ? size : 1, PROT_READ | PROT_WRITE,
                 MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (start != MAP_FAILED) {
    blocks[n_blocks++] = (Block){*pointer = start, size, type};
    used_bytes += charged;
    if (used_bytes > emulated_peak_bytes) emulated_peak_bytes = used_bytes;
  }
  pthread_mutex_unlock(&lock);
  return start == MAP_FAILED ? emulated_fail(cudaErrorMemoryAllocation) : cudaSuccess;
}

cudaError_t cudaMalloc(void **pointer, size_t size) {
  return allocate(pointer, (size + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES, cudaMemoryTypeDevice);
}

cudaError_t cudaHostAlloc(void **pointer, size_t size, unsigned flags) {
  return allocate(pointer, size, cudaMemoryTypeHost);
}

cudaError_t cudaFree(void *pointer) {
  pthread_mutex_lock(&lock);
  Block *block = find_block(pointer);
  if (block) {
    munmap(block->start, block->size);
    if (block->type == cudaMemoryTypeDevice) used_bytes -= block->size;
    *block = blocks[--n_blocks];
  }
  pthread_mutex_unlock(&lock);
  return cudaSuccess;
}

cudaError_t cudaFreeHost(void *pointer) { return cudaFree(pointer); }

cudaError_t cudaMemGetInfo(size_t *free_bytes, size_t *total_bytes) {
  *total_bytes = emulated_total_bytes();
  *free_bytes = *total_bytes - used_bytes - emulated_foreign_bytes;
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(struct cudaPointerAttributes *attributes, const void *pointer) {
  *attributes = (struct cudaPointerAttributes){.type = find_type(pointer)};
  return cudaSuccess;
}

// Triton calls this for every tensor, and so rejects one that is on the host.
CUresult cuPointerGetAttribute(void *out, CUpointer_attribute attribute, CUdeviceptr pointer) {
  if (find_type((void *)pointer) != cudaMemoryTypeDevice) return CUDA_ERROR_INVALID_VALUE;
  *(CUdeviceptr *)out = pointer;
  return CUDA_SUCCESS;
}

long long emulated_copies;

cudaError_t cudaMemcpyAsync(void *to, const void *from, size_t size, enum cudaMemcpyKind kind,
                            cudaStream_t stream) {
  emulated_copies++;
  if (emulated_values) {
    if (!emulated_is_capturing()) memmove(to, from, size);
  } else if (kind == cudaMemcpyDeviceToHost && size <= MAX_READ_BYTES) {
    memset(to, size == 1, size);  // Comparisons are true and errors are 0, so self-checks pass.
  }
  return cudaSuccess;
}

cudaError_t cudaMemcpy(void *to, const void *from, size_t size, enum cudaMemcpyKind kind) {
  cudaMemcpyAsync(to, from, size, kind, NULL);
  return cudaDeviceSynchronize();
}

cudaError_t cudaMemsetAsync(void *pointer, int value, size_t size, cudaStream_t stream) {
  if (emulated_values && !emulated_is_capturing()) memset(pointer, value, size);
  return cudaSuccess;
}
