// A model of the CUDA runtime, which is preloaded under an unchanged CUDA build of PyTorch.
//
// No bytes move and no kernel runs. The model calculates the end of each operation when it is submitted. `clock.py` runs
// one thread at a time and sets the time at which it continues, so this file needs no locks. Times are virtual seconds.
#define _GNU_SOURCE
#include <math.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>

#include "driver_types.h"

#define DEVICES 8
#define RANGE_BYTES (1ull << 40)        // Addresses for the memory of one GPU.
#define BUS_BYTES_PER_SECOND 50e9       // For each GPU and direction: PCIe 5.0 with 16 lanes.
#define INLINE_BYTES_MAX (64 << 10)     // A smaller copy travels with the commands and does not wait for the bus.
#define MEMORY_BYTES_PER_SECOND 1.5e12  // A copy within a GPU.
#define KERNEL_THREADS_PER_SECOND 50e9  // A thread of PyTorch's indexing copies 4 elements: 1.6 TB/s with 8 bytes each.
#define OPERATION_SECONDS 3e-6          // The least time that a kernel or a copy takes in its stream.

typedef struct { double idle_at; int device; } Stream;
typedef struct { double complete_at; } Event;
typedef struct { unsigned x, y, z; } Dimensions;
// A period in which a bus is taken. The periods of a bus are a list in the order of time.
typedef struct Period { double began, ended; struct Period *next; } Period;

// Shared with `clock.py`, which has the same structure.
typedef struct { double compute_launches, pinned_allocations, loaded_bytes, first_load_at, last_load_at; } Counters;
Counters model_counters[DEVICES];
// Whether a process has a context on a device. The ranks are the first processes, and the scheduler is the last one.
char model_contexts[DEVICES + 1][DEVICES];
double model_launch_seconds;
void (*model_sleep_until)(double);

static Stream compute_streams[DEVICES];
static Period *buses[DEVICES][2];
static char *addresses;
static size_t allocated_bytes[DEVICES + 1];
static __thread int current_device;
static int process = DEVICES, counts_cpu;
static double resumed_at, resumed_cpu_seconds;

// Time.

static double cpu_seconds(void) {
  struct timespec time = {0};
  if (counts_cpu) clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  return time.tv_sec + time.tv_nsec * 1e-9;
}

double model_now(void) { return resumed_at + (cpu_seconds() - resumed_cpu_seconds); }

void model_resume(int new_process, double at, int new_counts_cpu) {
  process = new_process, resumed_at = at, counts_cpu = new_counts_cpu;
  resumed_cpu_seconds = cpu_seconds();
}

double model_compute_idle_at(int device) { return compute_streams[device].idle_at; }

// Launches a forward pass. Its collectives make all GPUs wait for the slowest one.
void model_forward(double seconds) {
  double began = model_now();
  for (int device = 0; device < DEVICES; device++) began = fmax(began, compute_streams[device].idle_at);
  for (int device = 0; device < DEVICES; device++) compute_streams[device].idle_at = began + seconds;
}

// Kernels and copies.

// The handles 0 to 2 name the default stream of the current device, in which the engine computes.
static Stream *stream_of(void *handle) {
  compute_streams[current_device].device = current_device;
  return (uintptr_t)handle <= 2 ? &compute_streams[current_device] : handle;
}

static Stream *submit(void *handle, double seconds) {
  Stream *stream = stream_of(handle);
  model_contexts[process][current_device] = 1;
  model_counters[stream->device].compute_launches += stream == &compute_streams[stream->device];
  resumed_at += model_launch_seconds;
  stream->idle_at = fmax(stream->idle_at, model_now()) + OPERATION_SECONDS + seconds;
  return stream;
}

// Takes the first gap of `seconds` after `earliest` on a bus, and returns its end.
static double take_bus(Period **link, double earliest, double seconds) {
  for (Period *past; (past = *link) && past->ended < model_now(); free(past)) *link = past->next;
  for (; *link && (*link)->began < earliest + seconds; link = &(*link)->next) earliest = fmax(earliest, (*link)->ended);
  Period *period = malloc(sizeof *period);
  *period = (Period){earliest, earliest + seconds, *link};
  *link = period;
  return period->ended;
}

int cudaMemcpyAsync(void *to, const void *from, size_t bytes, int kind, void *handle) {
  int is_local = kind == cudaMemcpyDeviceToDevice, is_load = kind == cudaMemcpyHostToDevice;
  Stream *stream = submit(handle, is_local ? bytes / MEMORY_BYTES_PER_SECOND : 0);
  if (is_local || bytes <= INLINE_BYTES_MAX) return 0;
  double seconds = bytes / BUS_BYTES_PER_SECOND;
  stream->idle_at = take_bus(&buses[stream->device][is_load], stream->idle_at, seconds);
  if (!is_load) return 0;
  Counters *counters = &model_counters[stream->device];
  counters->first_load_at = fmin(counters->loaded_bytes ? counters->first_load_at : INFINITY, stream->idle_at - seconds);
  counters->last_load_at = fmax(counters->last_load_at, stream->idle_at);
  counters->loaded_bytes += bytes;
  return 0;
}

int cudaLaunchKernel(const void *kernel, Dimensions grid, Dimensions block, void **arguments, size_t shared, void *handle) {
  submit(handle, 1.0 * grid.x * grid.y * grid.z * block.x * block.y * block.z / KERNEL_THREADS_PER_SECOND);
  return 0;
}

// The CUDA compiler generates calls of these four functions for each launch.
static __thread struct { Dimensions grid, block; size_t shared; void *stream; } launch;
int __cudaLaunchKernel(const void *, Dimensions, Dimensions, void **, size_t, void *) __attribute__((alias("cudaLaunchKernel")));
int __cudaGetKernel(const void **kernel, const void *function) { *kernel = function; return 0; }
int __cudaPushCallConfiguration(Dimensions grid, Dimensions block, size_t shared, void *stream) {
  launch.grid = grid, launch.block = block, launch.shared = shared, launch.stream = stream;
  return 0;
}
int __cudaPopCallConfiguration(Dimensions *grid, Dimensions *block, size_t *shared, void **stream) {
  *grid = launch.grid, *block = launch.block, *shared = launch.shared, *stream = launch.stream;
  return 0;
}

// Streams and events. An event is complete after the work that its stream had when the event was recorded.

int cudaStreamCreateWithPriority(Stream **stream, unsigned flags, int priority) {
  *stream = calloc(1, sizeof **stream);
  (*stream)->device = current_device;
  return 0;
}
int cudaStreamWaitEvent(void *handle, Event *event, unsigned flags) {
  stream_of(handle)->idle_at = fmax(stream_of(handle)->idle_at, event->complete_at);
  return 0;
}
int cudaStreamSynchronize(void *handle) { model_sleep_until(stream_of(handle)->idle_at); return 0; }
int cudaEventCreateWithFlags(Event **event, unsigned flags) { *event = calloc(1, sizeof **event); return 0; }
int cudaEventDestroy(Event *event) { free(event); return 0; }
int cudaEventRecord(Event *event, void *handle) { event->complete_at = stream_of(handle)->idle_at; return 0; }
int cudaEventRecordWithFlags(Event *event, void *handle, unsigned flags) { return cudaEventRecord(event, handle); }
int cudaEventQuery(Event *event) { return model_now() >= event->complete_at ? 0 : cudaErrorNotReady; }
int cudaEventSynchronize(Event *event) { model_sleep_until(event->complete_at); return 0; }

// Memory. Each GPU has a range of addresses, and the pinned memory follows them. PyTorch's allocators never free any.

__attribute__((constructor)) static void reserve_addresses(void) {
  addresses = mmap(NULL, (DEVICES + 1) * RANGE_BYTES, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  mprotect(addresses + DEVICES * RANGE_BYTES, RANGE_BYTES, PROT_READ | PROT_WRITE);
}
static int allocate(char **address, size_t bytes, int range) {
  model_contexts[process][current_device] = 1;
  *address = addresses + range * RANGE_BYTES + allocated_bytes[range];
  allocated_bytes[range] += (bytes + 511) / 512 * 512;
  return addresses != MAP_FAILED && allocated_bytes[range] <= RANGE_BYTES ? 0 : cudaErrorMemoryAllocation;
}
int cudaMalloc(char **address, size_t bytes) { return allocate(address, bytes, current_device); }
int cudaHostAlloc(char **address, size_t bytes, unsigned flags) {
  model_counters[current_device].pinned_allocations++;
  return allocate(address, bytes, DEVICES);
}
int cudaPointerGetAttributes(struct cudaPointerAttributes *attributes, char *address) {
  size_t range = ((uintptr_t)address - (uintptr_t)addresses) / RANGE_BYTES;
  int type = range < DEVICES ? cudaMemoryTypeDevice : range == DEVICES ? cudaMemoryTypeHost : cudaMemoryTypeUnregistered;
  *attributes = (struct cudaPointerAttributes){.type = type, .device = range < DEVICES ? range : 0};
  return 0;
}

// Devices. Since CUDA 12, `cudaSetDevice` creates a context.

int cudaSetDevice(int device) { model_contexts[process][current_device = device] = 1; return 0; }
int cudaGetDevice(int *device) { *device = current_device; return 0; }
int cudaGetDeviceCount(int *count) { *count = DEVICES; return 0; }
int cudaGetDeviceProperties(struct cudaDeviceProp *properties, int device) {
  *properties = (struct cudaDeviceProp){
      .name = "model", .major = 9, .totalGlobalMem = 180ull << 30, .warpSize = 32, .multiProcessorCount = 132,
      .maxThreadsPerBlock = 1024, .maxThreadsPerMultiProcessor = 2048, .sharedMemPerBlock = 49152,
      .regsPerMultiprocessor = 65536, .maxGridSize = {INT32_MAX, 65535, 65535}, .maxThreadsDim = {1024, 1024, 64}};
  return 0;
}
int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) { *least = 0, *greatest = -5; return 0; }
int cudaDriverGetVersion(int *version) { *version = 13000; return 0; }
int cudaStreamIsCapturing(void *handle, int *status) { *status = 0; return 0; }
int cudaStreamGetCaptureInfo(void *handle, int *status) { *status = 0; return 0; }
int cudaThreadExchangeStreamCaptureMode(int *mode) { return 0; }
int cudaGetLastError(void) { return 0; }
int cudaPeekAtLastError(void) { return 0; }

// The functions of the driver that PyTorch calls.

int cuInit(unsigned flags) { return 0; }
int cuCtxGetCurrent(char **context) {
  *context = model_contexts[process][current_device] ? &model_contexts[process][current_device] : NULL;
  return 0;
}
int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *is_active) {
  *flags = 0, *is_active = model_contexts[process][device];
  return 0;
}
int cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned version, uint64_t flags, int *status) {
  *function = cuInit;
  if (!strcmp(name, "cuCtxGetCurrent")) *function = cuCtxGetCurrent;
  if (!strcmp(name, "cuDevicePrimaryCtxGetState")) *function = cuDevicePrimaryCtxGetState;
  if (status) *status = 0;
  return 0;
}
