/* An engine that puts blocks, gets them back and compares every byte. Usage: engine ADDR there|gone|gpu */

#include "hearth.h"

#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define BLOCKS 8
#define PIECE ((size_t)100 * 1000)

#define CHECK(what)                                                                     \
    do {                                                                                \
        if (!(what)) {                                                                  \
            fprintf(stderr, "line %d: %s: %s\n", __LINE__, #what, hearth_last_error()); \
            exit(1);                                                                    \
        }                                                                               \
    } while (0)

/* Each block consists of two pieces, like the K and V caches of a layer. */
static hearth_piece pieces[BLOCKS][2];
static hearth_block blocks[BLOCKS];
static uint8_t hashes[BLOCKS][16];

static uint8_t byte_of(size_t block, size_t piece, size_t at) { return (uint8_t)(block * 31 + piece * 7 + at % 251); }

static void lay_out(unsigned salt) {
    for (size_t block = 0; block < BLOCKS; block++) {
        memset(hashes[block], (int)(block + 1), sizeof hashes[block]);
        memcpy(hashes[block], &salt, sizeof salt);
        for (size_t piece = 0; piece < 2; piece++) {
            uint8_t *memory = (uint8_t *)malloc(PIECE);
            CHECK(memory);
            for (size_t at = 0; at < PIECE; at++) memory[at] = byte_of(block, piece, at);
            pieces[block][piece].start = memory;
            pieces[block][piece].len = PIECE;
        }
        blocks[block].hash = hashes[block];
        blocks[block].hash_len = sizeof hashes[block];
        blocks[block].pieces = pieces[block];
        blocks[block].piece_count = 2;
    }
}

static void wipe(void) {
    for (size_t block = 0; block < BLOCKS; block++)
        for (size_t piece = 0; piece < 2; piece++) memset(pieces[block][piece].start, 0, PIECE);
}

static bool is_whole(size_t block) {
    for (size_t piece = 0; piece < 2; piece++)
        for (size_t at = 0; at < PIECE; at++)
            if (((uint8_t *)pieces[block][piece].start)[at] != byte_of(block, piece, at)) return false;
    return true;
}

static bool is_blank(size_t block) {
    for (size_t piece = 0; piece < 2; piece++)
        for (size_t at = 0; at < PIECE; at++)
            if (((uint8_t *)pieces[block][piece].start)[at]) return false;
    return true;
}

static void work(const hearth_client *client) {
    bool succeeded[BLOCKS];
    char status[32];
    hearth_put_options options = {0, 80, true, 600000};

    hearth_job *job = hearth_put(client, blocks, BLOCKS, 20000, &options);
    CHECK(job);
    CHECK(hearth_job_result(job, succeeded, BLOCKS) == BLOCKS);
    CHECK(succeeded[0] && succeeded[BLOCKS - 1]);
    CHECK(hearth_job_block_status(job, 0, status, sizeof status) == 6 && strcmp(status, "stored") == 0);
    hearth_job_free(job);

    /* After a job is freed at any time, its memory belongs to the engine again. */
    job = hearth_put(client, blocks, BLOCKS, 20000, NULL);
    CHECK(job);
    hearth_job_free(job);
    job = hearth_get(client, blocks, BLOCKS, 20000, HEARTH_URGENT);
    CHECK(job);
    hearth_job_free(job);
    wipe();

    job = hearth_lookup(client, blocks, BLOCKS, 20000);
    CHECK(job);
    CHECK(hearth_job_result(job, NULL, 0) == BLOCKS);
    hearth_job_free(job);
    for (size_t block = 0; block < BLOCKS; block++) CHECK(is_blank(block));

    job = hearth_get(client, blocks, BLOCKS, 20000, HEARTH_NORMAL);
    CHECK(job);
    while (!hearth_job_wait(job, 1)) continue;
    CHECK(hearth_job_done(job));
    CHECK(hearth_job_result(job, NULL, 0) == BLOCKS);
    hearth_job_free(job);
    for (size_t block = 0; block < BLOCKS; block++) CHECK(is_whole(block));

    /* A block that is not stored, and one that is longer than its memory. */
    hashes[3][8] ^= 1;
    blocks[5].piece_count = 1;
    job = hearth_get(client, blocks, BLOCKS, 20000, HEARTH_BACKGROUND);
    CHECK(job);
    CHECK(hearth_job_result(job, succeeded, BLOCKS) == 3);
    CHECK(!succeeded[3] && succeeded[4] && !succeeded[5] && succeeded[6]);
    CHECK(hearth_job_block_status(job, 3, status, 4) == 10 && strcmp(status, "not") == 0);
    CHECK(hearth_job_block_status(job, 5, status, sizeof status) == 10 && strcmp(status, "wrong_size") == 0);
    CHECK(hearth_job_block_status(job, BLOCKS, status, sizeof status) == 0);
    hearth_job_free(job);
    CHECK(!hearth_is_unavailable(client));

    /* Blocks that are no longer needed stay stored. The fourth one is missing. */
    job = hearth_demote(client, blocks, BLOCKS, 3, 20000);
    CHECK(job);
    CHECK(hearth_job_result(job, succeeded, BLOCKS - 3) == 0 && !succeeded[0] && succeeded[1]);
    CHECK(hearth_job_block_status(job, 1, status, sizeof status) == 7 && strcmp(status, "demoted") == 0);
    hearth_job_free(job);

    /* Stored blocks are removed, and a second removal finds none. */
    job = hearth_remove(client, blocks, BLOCKS, 20000);
    CHECK(job);
    CHECK(hearth_job_result(job, succeeded, BLOCKS) == 3);
    CHECK(!succeeded[3] && succeeded[4] && succeeded[BLOCKS - 1]);
    CHECK(hearth_job_block_status(job, 0, status, sizeof status) == 7 && strcmp(status, "removed") == 0);
    hearth_job_free(job);
    job = hearth_remove(client, blocks, BLOCKS, 20000);
    CHECK(job);
    CHECK(hearth_job_result(job, succeeded, BLOCKS) == 0 && !succeeded[4]);
    CHECK(hearth_job_block_status(job, 0, status, sizeof status) == 10 && strcmp(status, "not_stored") == 0);
    hearth_job_free(job);

    /* Invalid arguments are rejected, and no block of a rejected job succeeds. */
    CHECK(hearth_job_result(NULL, succeeded, BLOCKS) == 0 && !succeeded[0] && !succeeded[4]);
    CHECK(!hearth_get(client, blocks, BLOCKS, 0, HEARTH_NORMAL));
    CHECK(strstr(hearth_last_error(), "deadline"));
    CHECK(!hearth_get(client, blocks, BLOCKS, 100, 7));
    CHECK(strstr(hearth_last_error(), "urgency"));
    CHECK(!hearth_get(client, NULL, BLOCKS, 100, HEARTH_NORMAL));
    CHECK(strstr(hearth_last_error(), "blocks is NULL"));
    blocks[2].hash_len = 3;
    CHECK(!hearth_lookup(client, blocks, BLOCKS, 100));
    CHECK(strstr(hearth_last_error(), "8 to 64 bytes"));
    blocks[2].hash_len = 16;
    pieces[6][1].start = NULL;
    CHECK(!hearth_put(client, blocks, BLOCKS, 100, NULL));
    CHECK(strstr(hearth_last_error(), "block 6"));
}

/* The pieces are in a cache on a GPU of the fake driver, which the host can access too. */
static void work_on_gpu(const hearth_client *client) {
    void (*adopt)(size_t, void *, size_t);
    void *symbol = dlsym(dlopen(NULL, RTLD_NOW), "hearth_fake_cuda_adopt"), *on_host = pieces[0][1].start;
    uint8_t *cache = (uint8_t *)malloc(2 * BLOCKS * PIECE);
    CHECK(symbol && cache);
    memcpy(&adopt, &symbol, sizeof adopt);
    CHECK(!hearth_register_gpu_memory(client, 3, cache, PIECE) && strstr(hearth_last_error(), "not in memory"));
    adopt(3, cache, 2 * BLOCKS * PIECE);
    CHECK(hearth_register_gpu_memory(client, 3, cache, 2 * BLOCKS * PIECE));
    for (size_t at = 0; at < 2 * BLOCKS; at++) {
        hearth_piece *piece = &pieces[at % BLOCKS][at / BLOCKS];
        piece->start = memcpy(cache + at * PIECE, piece->start, PIECE);
    }
    CHECK(hearth_wait_for_stream(client, 3, NULL));
    hearth_job *job = hearth_put(client, blocks, BLOCKS, 20000, NULL);
    CHECK(hearth_job_result(job, NULL, 0) == BLOCKS);
    hearth_job_free(job);
    wipe();
    job = hearth_get(client, blocks, BLOCKS, 20000, HEARTH_NORMAL);
    CHECK(hearth_job_result(job, NULL, 0) == BLOCKS);
    hearth_job_free(job);
    for (size_t block = 0; block < BLOCKS; block++) CHECK(is_whole(block));
    pieces[0][1].start = on_host;
    CHECK(!hearth_get(client, blocks, BLOCKS, 100, HEARTH_NORMAL) && strstr(hearth_last_error(), "block 0"));
}

/* Without a node every block is a miss, by the deadline. */
static void go_without(const hearth_client *client) {
    struct timespec begun, ended;
    for (int turn = 0; turn < 5; turn++) {
        timespec_get(&begun, TIME_UTC);
        hearth_job *job = hearth_get(client, blocks, BLOCKS, 200, HEARTH_NORMAL);
        CHECK(job);
        CHECK(hearth_job_result(job, NULL, 0) == 0);
        hearth_job_free(job);
        timespec_get(&ended, TIME_UTC);
        CHECK(difftime(ended.tv_sec, begun.tv_sec) <= 10);
    }
}

int main(int count, char **arguments) {
    hearth_layout layout;
    CHECK(count == 3);
    memset(&layout, 0, sizeof layout);
    layout.model = "tiny";
    layout.dtype = "bf16";
    layout.block_tokens = 16;
    layout.tensor_ranks = layout.pipeline_ranks = 1;
    CHECK(!hearth_open("nowhere", NULL, &layout));
    CHECK(*hearth_last_error());
    hearth_client *client = hearth_open(arguments[1], NULL, &layout);
    CHECK(client);
    CHECK(!*hearth_last_error());
    lay_out((unsigned)time(NULL) ^ (unsigned)clock());
    if (strcmp(arguments[2], "there") == 0) work(client);
    else if (strcmp(arguments[2], "gpu") == 0) work_on_gpu(client);
    else go_without(client);
    hearth_close(client);
    return 0;
}
