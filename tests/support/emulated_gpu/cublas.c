// The cuBLAS functions that need a device. The functions for descriptors stay NVIDIA's own.
#include "emulator.h"

#include <dlfcn.h>
#include <stdint.h>

enum { MAX_WORKSPACE_BYTES = 1, REDUCTION_SCHEME_MASK = 3, HEURISTIC_RESULT_BYTES = 96 };

// What torch allowed in the latest cuBLASLt matmul. A mask of 0 forbids split-K.
long long emulated_workspace_bytes, emulated_reduction_mask;

int cublasCreate_v2(void **handle) { *handle = malloc(8); return 0; }
int cublasLtCreate(void **handle) { *handle = malloc(8); return 0; }
int cublasGetMathMode(void *handle, int *mode) { return *mode = 0; }
int cublasGetPointerMode_v2(void *handle, int *mode) { return *mode = 0; }

#define SUCCEEDS(name) int name(void) { return 0; }
SUCCEEDS(cublasDestroy_v2)
SUCCEEDS(cublasLtDestroy)
SUCCEEDS(cublasSetStream_v2)
SUCCEEDS(cublasSetWorkspace_v2)
SUCCEEDS(cublasSetMathMode)
SUCCEEDS(cublasSetPointerMode_v2)

#define LAUNCHES(name) int name(void) { emulated_launches++; return 0; }
LAUNCHES(cublasGemmEx)
LAUNCHES(cublasGemmStridedBatchedEx)
LAUNCHES(cublasSgemm_v2)
LAUNCHES(cublasSgemmEx)
LAUNCHES(cublasSgemmStridedBatched)
LAUNCHES(cublasSgemv_v2)
LAUNCHES(cublasLtMatmul)
LAUNCHES(cublasStrsmBatched)
LAUNCHES(cublasStrsm_v2)

int cublasLtMatmulAlgoGetHeuristic(void *handle, void *operation, void *a, void *b, void *c,
                                   void *d, void *preference, int n_wanted, void *results,
                                   int *n_found) {
  static int (*read_preference)(void *, int, void *, size_t, size_t *);
  if (!read_preference) {
    void *library = dlopen("libcublasLt.so.13", RTLD_NOW | RTLD_NOLOAD);
    read_preference = dlsym(library, "cublasLtMatmulPreferenceGetAttribute");
  }
  size_t written;
  uint32_t mask;
  read_preference(preference, MAX_WORKSPACE_BYTES, &emulated_workspace_bytes, 8, &written);
  read_preference(preference, REDUCTION_SCHEME_MASK, &mask, sizeof mask, &written);
  emulated_reduction_mask = mask;
  memset(results, 0, HEURISTIC_RESULT_BYTES);
  *n_found = 1;
  return 0;
}
