// The properties of the card that EMULATED_GPU names, and CUDA's error state.
#include "emulator.h"

#include <dlfcn.h>
#include <stdio.h>

enum { CUDA_13 = 13000, MAX_THREADS = 1024, DEFAULT_SHARED_BYTES = 49152, REGISTERS = 65536 };

static const Card CARDS[] = {
    {"H100", 9, 0, 132, 232448, 79.18},
    {"A100-40", 8, 0, 108, 166912, 39.49},
    {"L4", 8, 9, 58, 101376, 22.03},
    {"B200", 10, 0, 148, 232448, 178.35},
};

Card emulated_card;
bool emulated_values;
static __thread cudaError_t last_error;

__attribute__((constructor)) static void select_card(void) {
  const char *name = getenv("EMULATED_GPU");
  emulated_values = getenv("EMULATED_GPU_VALUES");
  for (size_t i = 0; name && i < sizeof CARDS / sizeof *CARDS; i++)
    if (!strcmp(name, CARDS[i].name)) emulated_card = CARDS[i];
  if (!emulated_card.name) {
    fprintf(stderr, "unknown card '%s'; use H100, A100-40, L4 or B200\n", name ? name : "");
    exit(2);
  }
}

size_t emulated_total_bytes(void) { return emulated_card.gib * (1 << 30); }

cudaError_t emulated_fail(cudaError_t error) { return last_error = error; }
cudaError_t cudaPeekAtLastError(void) { return last_error; }

cudaError_t cudaGetLastError(void) {
  cudaError_t error = last_error;
  last_error = cudaSuccess;
  return error;
}

const char *cudaGetErrorString(cudaError_t error) {
  switch (error) {
    case cudaErrorMemoryAllocation: return "out of memory";
    case cudaErrorInvalidConfiguration: return "invalid configuration argument";
    case cudaErrorStreamCaptureUnsupported: return "operation not permitted during capture";
    default: return "emulated error";
  }
}

const char *cudaGetErrorName(cudaError_t error) { return cudaGetErrorString(error); }

cudaError_t cudaGetDeviceCount(int *count) {
  const char *visible = getenv("CUDA_VISIBLE_DEVICES");
  *count = !visible || *visible == '0';
  return *count ? cudaSuccess : emulated_fail(cudaErrorNoDevice);
}

cudaError_t cudaGetDevice(int *device) { return *device = 0; }
cudaError_t cudaSetDevice(int device) { return device ? emulated_fail(cudaErrorInvalidDevice) : 0; }
cudaError_t cudaDriverGetVersion(int *version) { *version = CUDA_13; return cudaSuccess; }
cudaError_t cudaRuntimeGetVersion(int *version) { *version = CUDA_13; return cudaSuccess; }

cudaError_t cudaGetDeviceProperties(struct cudaDeviceProp *properties, int device) {
  const Card card = emulated_card;
  *properties = (struct cudaDeviceProp){
      .major = card.major,
      .minor = card.minor,
      .multiProcessorCount = card.multiprocessors,
      .totalGlobalMem = emulated_total_bytes(),
      .warpSize = 32,
      .maxThreadsPerBlock = MAX_THREADS,
      .maxThreadsPerMultiProcessor = card.minor ? 1536 : 2048,
      .maxThreadsDim = {MAX_THREADS, MAX_THREADS, 64},
      .maxGridSize = {2147483647, 65535, 65535},
      .sharedMemPerBlock = DEFAULT_SHARED_BYTES,
      .sharedMemPerBlockOptin = card.shared_bytes,
      .sharedMemPerMultiprocessor = card.shared_bytes + 1024,
      .regsPerBlock = REGISTERS,
      .regsPerMultiprocessor = REGISTERS,
      .l2CacheSize = 40 << 20,
      .maxBlocksPerMultiProcessor = 32,
      .unifiedAddressing = 1,
  };
  snprintf(properties->name, sizeof properties->name, "Emulated %s", card.name);
  return cudaSuccess;
}

static int read_attribute(enum cudaDeviceAttr attribute) {
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: return emulated_card.major;
    case cudaDevAttrComputeCapabilityMinor: return emulated_card.minor;
    case cudaDevAttrMultiProcessorCount: return emulated_card.multiprocessors;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: return emulated_card.shared_bytes;
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return emulated_card.shared_bytes + 1024;
    case cudaDevAttrMaxSharedMemoryPerBlock: return DEFAULT_SHARED_BYTES;
    case cudaDevAttrWarpSize: return 32;
    case cudaDevAttrMaxThreadsPerBlock: return MAX_THREADS;
    case cudaDevAttrMaxGridDimX: return 2147483647;
    case cudaDevAttrMaxRegistersPerBlock: return REGISTERS;
    default: return 0;
  }
}

cudaError_t cudaDeviceGetAttribute(int *value, enum cudaDeviceAttr attribute, int device) {
  *value = read_attribute(attribute);
  return cudaSuccess;
}

cudaError_t cudaFuncGetAttributes(struct cudaFuncAttributes *attributes, const void *kernel) {
  // torch has no sm_89 build. Such a card runs the kernels for sm_86.
  int version = 10 * emulated_card.major + (emulated_card.minor ? 6 : 0);
  *attributes = (struct cudaFuncAttributes){
      .maxThreadsPerBlock = MAX_THREADS, .ptxVersion = version, .binaryVersion = version};
  return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(
    int *blocks, const void *kernel, int threads, size_t shared_bytes, unsigned flags) {
  *blocks = 2;
  return cudaSuccess;
}

// The driver API, which torch and Triton's launcher use.

static int succeed(void) { return 0; }

cudaError_t cudaGetDriverEntryPointByVersion(
    const char *name, void **function, unsigned version, unsigned long long flags,
    enum cudaDriverEntryPointQueryResult *status) {
  void *found = dlsym(RTLD_DEFAULT, name);
  *function = found ? found : (void *)succeed;
  if (status) *status = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

cudaError_t cudaGetDriverEntryPoint(const char *name, void **function, unsigned long long flags,
                                    enum cudaDriverEntryPointQueryResult *status) {
  return cudaGetDriverEntryPointByVersion(name, function, CUDA_13, flags, status);
}

CUresult cuGetProcAddress_v2(const char *name, void **function, int version, cuuint64_t flags,
                             CUdriverProcAddressQueryResult *status) {
  if (status) *status = CU_GET_PROC_ADDRESS_SUCCESS;
  return (CUresult)cudaGetDriverEntryPointByVersion(name, function, version, flags, NULL);
}

CUresult cuCtxGetCurrent(CUcontext *context) { *context = (CUcontext)&emulated_card; return 0; }
CUresult cuCtxGetDevice(CUdevice *device) { return *device = 0; }
CUresult cuDeviceGet(CUdevice *device, int index) { *device = index; return 0; }
CUresult cuDeviceGetCount(int *count) { return (CUresult)cudaGetDeviceCount(count); }
CUresult cuDriverGetVersion(int *version) { *version = CUDA_13; return 0; }
CUresult cuGetErrorString(CUresult error, const char **text) { *text = "emulated error"; return 0; }

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned *flags, int *active) {
  *flags = 0;
  *active = 1;
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetAttribute(int *value, CUdevice_attribute attribute, CUdevice device) {
  *value = read_attribute((enum cudaDeviceAttr)attribute);  // Both APIs number them alike.
  return CUDA_SUCCESS;
}

CUresult cuFuncGetAttribute(int *value, CUfunction_attribute attribute, CUfunction kernel) {
  *value = attribute == CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK ? MAX_THREADS : 0;
  return CUDA_SUCCESS;
}
