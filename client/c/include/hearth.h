/* Client of Hearth for engines in C and C++: moves blocks of the KV cache to and from the engine's own memory.
 *
 *   hearth_client *client = hearth_open("10.0.0.1:7400", NULL, &layout);
 *   hearth_job *job = hearth_get(client, blocks, count, 200, HEARTH_NORMAL);
 *   while (!hearth_job_done(job)) { ... }
 *   size_t loaded = hearth_job_result(job, NULL, 0);
 *   hearth_job_free(job);
 *
 * A job ends by its deadline, whatever happens to the store. The engine computes the blocks that were not loaded. A
 * function with invalid arguments returns NULL, and hearth_last_error() returns the reason. All functions are thread-safe.
 * A forked process must not use the clients and jobs of its parent; it opens its own.
 *
 * Generated from client/c/src. Link with -lhearth. */

#ifndef HEARTH_H
#define HEARTH_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/**
 * Priority of a get in a node's disk queue.
 */
typedef enum hearth_urgency {
  /**
   * A running request waits for the blocks.
   */
  HEARTH_NORMAL = 0,
  /**
   * Served before all others.
   */
  HEARTH_URGENT = 1,
  /**
   * Served after all others.
   */
  HEARTH_BACKGROUND = 2,
} hearth_urgency;

/**
 * A client of one cluster, for blocks of one layout.
 */
typedef struct hearth_client hearth_client;

/**
 * A running or completed operation on blocks.
 */
typedef struct hearth_job hearth_job;

/**
 * All properties that determine the bytes of a block. Engines share blocks only if their layouts are equal.
 * Strings may be NULL.
 */
typedef struct hearth_layout {
  /**
   * Name of the model, as configured in the engine.
   */
  const char *model;
  /**
   * Revision of the weights.
   */
  const char *revision;
  /**
   * Data type of the elements, such as "bf16".
   */
  const char *dtype;
  /**
   * Memory order within a block.
   */
  const char *page_order;
  /**
   * Number of tokens in a block.
   */
  uint32_t block_tokens;
  /**
   * Tensor-parallel rank of this worker.
   */
  uint32_t tensor_rank;
  /**
   * Number of tensor-parallel ranks, at least 1.
   */
  uint32_t tensor_ranks;
  /**
   * Pipeline-parallel rank of this worker.
   */
  uint32_t pipeline_rank;
  /**
   * Number of pipeline-parallel ranks, at least 1.
   */
  uint32_t pipeline_ranks;
  /**
   * Shape of a block, outermost dimension first.
   */
  const uint64_t *shape;
  /**
   * Number of dimensions in `shape`.
   */
  size_t dimensions;
} hearth_layout;

/**
 * One contiguous piece of memory.
 */
typedef struct hearth_piece {
  /**
   * Start address, on the host or in memory that was passed to `hearth_register_gpu_memory`.
   */
  void *start;
  /**
   * Length in bytes.
   */
  size_t len;
} hearth_piece;

/**
 * A block with its key and its memory, which may consist of several pieces. Lookups and removals need no
 * memory.
 */
typedef struct hearth_block {
  /**
   * The engine's hash of all tokens up to the end of the block.
   */
  const uint8_t *hash;
  /**
   * Length of the hash, 8 to 64 bytes.
   */
  size_t hash_len;
  /**
   * The pieces of memory, in the order of the block's bytes.
   */
  const struct hearth_piece *pieces;
  /**
   * Number of pieces.
   */
  size_t piece_count;
} hearth_block;

/**
 * Options of a put.
 */
typedef struct hearth_put_options {
  /**
   * Number of blocks before the first of these in the prompt.
   */
  uint32_t depth;
  /**
   * Eviction priority, 0 to 100. Blocks with the lowest priority are evicted first. The default is 35.
   */
  uint8_t priority;
  /**
   * Whether the job waits until the blocks are synced to disk.
   */
  bool durable;
  /**
   * Milliseconds for which the priority applies; 0 is no limit.
   */
  uint64_t duration_ms;
} hearth_put_options;

#ifdef __cplusplus
extern "C" {
#endif // __cplusplus

/**
 * Creates a client. It connects on first use, so that an engine starts without waiting for the store. `addr`
 * has the HOST:PORT of one or more nodes, separated by commas, the engine's own node first. `tls_dir` is the
 * folder with the certificates, or NULL for a cluster without TLS.
 *
 * # Safety
 * The strings end with NUL. `layout` and the memory it refers to are readable.
 */
struct hearth_client *hearth_open(const char *addr, const char *tls_dir, const struct hearth_layout *layout);

/**
 * Closes a client. Running jobs continue, and must be freed as usual. NULL is allowed.
 *
 * # Safety
 * No thread uses the client after this call.
 */
void hearth_close(struct hearth_client *client);

/**
 * Registers memory of the CUDA GPU with this ordinal, such as the KV cache of the engine. Blocks whose pieces lie in it are
 * then loaded without a copy by the CPU. The first call for a GPU allocates 272 MiB on it, so make it before the engine
 * takes the remaining memory; `len` may be 0 for that. Returns false, with `hearth_last_error`, if that is not possible.
 *
 * # Safety
 * The client is open. The memory stays allocated until the client is closed and the deadlines of its jobs have passed.
 */
bool hearth_register_gpu_memory(const struct hearth_client *client,
                                uint32_t ordinal,
                                void *start,
                                size_t len);

/**
 * Makes later gets and puts on a GPU wait for the work that was submitted to `stream` so far. The calling thread does not
 * wait. When a get has ended, its blocks are visible to all streams. Returns false, with `hearth_last_error`, on failure.
 *
 * # Safety
 * The client is open, and `stream` is a `cudaStream_t` of that GPU.
 */
bool hearth_wait_for_stream(const struct hearth_client *client,
                            uint32_t ordinal,
                            void *stream);

/**
 * Returns whether the store is unavailable, so that every block is a miss. Useful for a log message.
 *
 * # Safety
 * The client is open.
 */
bool hearth_is_unavailable(const struct hearth_client *client);

/**
 * Looks up which blocks are stored, within `deadline_ms`.
 *
 * # Safety
 * The client is open, and the blocks are readable.
 */
struct hearth_job *hearth_lookup(const struct hearth_client *client,
                                 const struct hearth_block *blocks,
                                 size_t count,
                                 uint64_t deadline_ms);

/**
 * Reads the stored blocks into their memory, whose length must equal that of the block. The memory belongs
 * to the job until the job ends, and is not written to afterwards. `urgency` is a `hearth_urgency`.
 *
 * # Safety
 * The client is open, the blocks are readable, and their memory is writable until the job ends.
 */
struct hearth_job *hearth_get(const struct hearth_client *client,
                              const struct hearth_block *blocks,
                              size_t count,
                              uint64_t deadline_ms,
                              uint32_t urgency);

/**
 * Stores blocks. `options` may be NULL. The memory belongs to the job until the job ends, and is not read
 * afterwards. A block that is already stored keeps its bytes. Its put succeeds, unless the lengths differ.
 *
 * # Safety
 * The client is open, the blocks are readable, and their memory is readable and does not change until the
 * job ends.
 */
struct hearth_job *hearth_put(const struct hearth_client *client,
                              const struct hearth_block *blocks,
                              size_t count,
                              uint64_t deadline_ms,
                              const struct hearth_put_options *options);

/**
 * Removes blocks from all nodes, for all users of the namespace. A block succeeds if it was stored and is
 * now removed. For the others, `hearth_job_block_status` returns "not_stored", or "unknown" if a node that
 * may store the block did not answer.
 *
 * # Safety
 * The client is open, and the blocks are readable.
 */
struct hearth_job *hearth_remove(const struct hearth_client *client,
                                 const struct hearth_block *blocks,
                                 size_t count,
                                 uint64_t deadline_ms);

/**
 * Marks the blocks of a chain from `first_block` on as no longer needed: nodes evict them before all others of the
 * same priority. Any later use cancels this. The job has one block for each from `first_block` on. A block succeeds if
 * it is stored; for the others, `hearth_job_block_status` returns the same as for `hearth_remove`.
 *
 * # Safety
 * The client is open, and the blocks are readable.
 */
struct hearth_job *hearth_demote(const struct hearth_client *client,
                                 const struct hearth_block *blocks,
                                 size_t count,
                                 size_t first_block,
                                 uint64_t deadline_ms);

/**
 * Brings the blocks of a chain to the memory of node `node_id` before they are requested, behind all other work of the
 * nodes. With 0, each block stays on its node. Freeing the job stops the nodes. A block succeeds once it is in memory;
 * for the others, `hearth_job_block_status` returns "not_stored", "full" if they take more than half of the memory,
 * "unknown_node", or "unknown".
 *
 * # Safety
 * The client is open, and the blocks are readable.
 */
struct hearth_job *hearth_prefetch(const struct hearth_client *client,
                                   const struct hearth_block *blocks,
                                   size_t count,
                                   uint64_t node_id,
                                   uint64_t deadline_ms);

/**
 * Returns whether the job has ended, without waiting.
 *
 * # Safety
 * The job has not been freed.
 */
bool hearth_job_done(const struct hearth_job *job);

/**
 * Waits until the job ends, for at most `timeout_ms`. Returns whether it has ended.
 *
 * # Safety
 * The job has not been freed.
 */
bool hearth_job_wait(const struct hearth_job *job, uint64_t timeout_ms);

/**
 * Waits until the job ends, which happens by its deadline. Returns the number of consecutive blocks, from
 * the first one, that were found, read, stored, removed or demoted. If `succeeded` is not NULL, writes for each of
 * `count` blocks whether it succeeded. If `job` is NULL because it was rejected, no block has succeeded.
 *
 * # Safety
 * The job has not been freed, and `succeeded` has space for `count` values.
 */
size_t hearth_job_result(const struct hearth_job *job, bool *succeeded, size_t count);

/**
 * Writes the status of one block as a word, for logs. After success it is the tier of the block, "stored",
 * "existed", "removed" or "demoted". After a failure it is the reason, such as "not_stored", "deadline", "unreachable"
 * or "wrong_size". The text ends with NUL and is truncated to `size` bytes. Returns its full length.
 *
 * # Safety
 * The job has not been freed, and `status` has space for `size` bytes.
 */
size_t hearth_job_block_status(const struct hearth_job *job, size_t index, char *status, size_t size);

/**
 * Frees a job, and cancels it if it is running. The memory of its blocks is not accessed after this call.
 * NULL is allowed.
 *
 * # Safety
 * No thread uses the job after this call.
 */
void hearth_job_free(struct hearth_job *job);

/**
 * Returns the reason why the last call of this thread was rejected; an empty string if it was not. The
 * string is valid until the thread's next call.
 */
const char *hearth_last_error(void);

#ifdef __cplusplus
}  // extern "C"
#endif  // __cplusplus

#endif  /* HEARTH_H */
