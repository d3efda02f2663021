// Kernel launches, which are checked and counted, and streams with graph capture.
#include "emulator.h"

long long emulated_launches, emulated_waits;
static cudaStream_t captured_stream;
static unsigned long long capture_id;

static void *new_handle(void) { return aligned_alloc(64, 64); }

cudaError_t emulated_launch(dim3 grid, dim3 block, size_t shared_bytes) {
  emulated_launches++;
  bool is_empty = !grid.x || !grid.y || !grid.z;
  bool fits = grid.x < 1u << 31 && grid.y < 65536 && grid.z < 65536 &&
              block.x * block.y * block.z <= 1024 &&
              shared_bytes <= (size_t)emulated_card.shared_bytes;
  return fits && !is_empty ? cudaSuccess : emulated_fail(cudaErrorInvalidConfiguration);
}

// What nvcc generates for `kernel<<<grid, block, shared_bytes, stream>>>(...)`.

static __thread struct {
  dim3 grid, block;
  size_t shared_bytes;
  void *stream;
} pending;

void **__cudaRegisterFatBinary(void *binary) { return new_handle(); }
int __cudaGetKernel(const void **kernel, const void *stub) { *kernel = stub; return 0; }

unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared_bytes, void *stream) {
  pending = (typeof(pending)){grid, block, shared_bytes, stream};
  return 0;
}

int __cudaPopCallConfiguration(dim3 *grid, dim3 *block, size_t *shared_bytes, void **stream) {
  *grid = pending.grid;
  *block = pending.block;
  *shared_bytes = pending.shared_bytes;
  *stream = pending.stream;
  return 0;
}

int __cudaLaunchKernel(const void *kernel, dim3 grid, dim3 block, void **arguments,
                       size_t shared_bytes, void *stream) {
  return emulated_launch(grid, block, shared_bytes);
}

cudaError_t cudaLaunchKernel(const void *kernel, dim3 grid, dim3 block, void **arguments,
                             size_t shared_bytes, cudaStream_t stream) {
  return emulated_launch(grid, block, shared_bytes);
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t *config, const void *kernel,
                                void **arguments) {
  return emulated_launch(config->gridDim, config->blockDim, config->dynamicSmemBytes);
}

// Triton's kernels.

CUresult cuModuleLoadData(CUmodule *module, const void *image) { *module = new_handle(); return 0; }

CUresult cuModuleGetFunction(CUfunction *kernel, CUmodule module, const char *name) {
  *kernel = new_handle();
  return CUDA_SUCCESS;
}

CUresult cuLaunchKernelEx(const CUlaunchConfig *config, CUfunction kernel, void **arguments,
                          void **extra) {
  dim3 grid = {config->gridDimX, config->gridDimY, config->gridDimZ};
  dim3 block = {config->blockDimX, config->blockDimY, config->blockDimZ};
  return emulated_launch(grid, block, config->sharedMemBytes) ? CUDA_ERROR_INVALID_VALUE : 0;
}

// Streams and graphs. As on a GPU, waiting for the device fails during a capture.

bool emulated_is_capturing(void) { return captured_stream; }
static cudaGraph_t current_graph(void) { return (cudaGraph_t)(capture_id << 8); }

cudaError_t cudaDeviceSynchronize(void) {
  emulated_waits++;
  return captured_stream ? emulated_fail(cudaErrorStreamCaptureUnsupported) : cudaSuccess;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) { return cudaDeviceSynchronize(); }
cudaError_t cudaEventSynchronize(cudaEvent_t event) { return cudaDeviceSynchronize(); }

cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
  *least = 0;
  *greatest = -5;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned flags, int priority) {
  *stream = new_handle();
  return cudaSuccess;
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned flags) {
  *event = new_handle();
  return cudaSuccess;
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, enum cudaStreamCaptureMode mode) {
  captured_stream = stream;
  capture_id++;
  return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t *graph) {
  captured_stream = NULL;
  *graph = current_graph();
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, enum cudaStreamCaptureStatus *status) {
  *status = stream && stream == captured_stream ? cudaStreamCaptureStatusActive
                                                : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, enum cudaStreamCaptureStatus *status,
                                     unsigned long long *id, cudaGraph_t *graph,
                                     const cudaGraphNode_t **nodes, const cudaGraphEdgeData **edges,
                                     size_t *n_nodes) {
  if (id) *id = capture_id;
  if (graph) *graph = current_graph();
  if (n_nodes) *n_nodes = 0;
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t *nodes, size_t *count) {
  *count = nodes ? 0 : 1;  // torch warns about a graph without nodes.
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t *executable, cudaGraph_t graph,
                                          unsigned long long flags) {
  *executable = (cudaGraphExec_t)graph;
  return cudaSuccess;
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
  emulated_launches++;
  return cudaSuccess;
}
