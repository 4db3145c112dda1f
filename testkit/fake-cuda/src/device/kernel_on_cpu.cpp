// The fabric's kernel, compiled for the CPU. This file supplies what CUDA adds to C++.
//
// Each thread of a group is a coroutine that runs from barrier to barrier, and the groups run one after the other. The caller
// holds the lock of the driver, so only one kernel runs at a time.

#include <stddef.h>
#include <stdint.h>
#include <ucontext.h>

// Checks an access to global memory, and ends the process if it is invalid. Returns whether a store is to be damaged.
typedef bool (*OnAccess)(void* observer, uint32_t thread, uint64_t address, uint32_t len, bool is_write);

namespace {

struct Dimension {
    uint32_t x;
};

struct Thread {
    ucontext_t context;
    bool has_ended;
    // `on_access` prints its panics on this stack. Only the used pages take memory.
    alignas(16) char stack[256 << 10];
};

const uint32_t THREADS_MAX = 256;

Dimension threadIdx, blockIdx, gridDim;
Thread threads[THREADS_MAX];
ucontext_t scheduler;
OnAccess on_access;
void* observer;

bool report_access(uint64_t address, uint32_t len, bool is_write) {
    return on_access(observer, threadIdx.x, address, len, is_write);
}

// The kernel uses such pointers only for atomic operations.
template <typename T> T* global_pointer(uint64_t address) {
    report_access(address, sizeof(T), true);
    return reinterpret_cast<T*>(address);
}

template <typename T> T load(uint64_t address) {
    report_access(address, sizeof(T), false);
    return *reinterpret_cast<T*>(address);
}

template <typename T> void store(uint64_t address, T value) {
    bool is_damaged = report_access(address, sizeof(T), true);
    *reinterpret_cast<T*>(address) = value;
    if (is_damaged) {
        *reinterpret_cast<uint8_t*>(address) ^= 1;
    }
}

uint32_t atomicXor(uint32_t* word, uint32_t value) {
    uint32_t before = *word;
    *word ^= value;
    return before;
}

uint32_t atomicAdd(uint32_t* word, uint32_t value) {
    uint32_t before = *word;
    *word += value;
    return before;
}

void __syncthreads() {
    swapcontext(&threads[threadIdx.x].context, &scheduler);
}

void __threadfence() {}

}  // namespace

#define __device__
#define __global__
#define __launch_bounds__(threads)
#define __shared__ static
#include "../../../../fabric/src/drivers/cuda/move_block.cu"

namespace {

const Parameters* current_parameters;

void run_thread() {
    hearth_move_block(*current_parameters);
    threads[threadIdx.x].has_ended = true;
}

void prepare_thread(Thread& thread) {
    getcontext(&thread.context);
    thread.context.uc_stack.ss_sp = thread.stack;
    thread.context.uc_stack.ss_size = sizeof(thread.stack);
    thread.context.uc_link = &scheduler;
    thread.has_ended = false;
    makecontext(&thread.context, run_thread, 0);
}

void run_group() {
    for (Thread& thread : threads) {
        prepare_thread(thread);
    }
    // All threads pass the same barriers, so they end in the same round.
    while (!threads[0].has_ended) {
        for (threadIdx.x = 0; threadIdx.x < THREADS_MAX; threadIdx.x++) {
            swapcontext(&scheduler, &threads[threadIdx.x].context);
        }
    }
}

static_assert(THREADS_MAX == GROUP_THREADS, "each thread of a group has a coroutine");
static_assert(sizeof(Parameters) == 56, "`kernel.rs` copies this many bytes for a launch");

}  // namespace

// Runs one group of a launch.
extern "C" void hearth_run_group(const Parameters* parameters, uint32_t group, uint32_t groups, OnAccess check, void* state) {
    current_parameters = parameters;
    blockIdx.x = group;
    gridDim.x = groups;
    on_access = check;
    observer = state;
    run_group();
}
