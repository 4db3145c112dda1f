// The GPU kernel that copies a block between contiguous memory and its pieces, and computes the crc32 of the copied bytes.
//
// `make kernel` compiles this file to `move_block.ptx`, which ships in the library. The fake driver of the tests compiles it
// for the CPU. `kernel.rs` declares the same structures and constants.
//
// Each group of threads handles one chunk of the block, in rows of 4,096 bytes. A thread has the same 16 bytes of each row.
// It reads them once, so that the checksum covers exactly the bytes that it has written. A CRC is linear: each thread computes
// that of its own bytes with zeros in between, and the XOR of all threads is the CRC of the block (see `checksum.rs`).

typedef unsigned char u8;
typedef unsigned int u32;
typedef unsigned long long u64;

static constexpr u32 GROUP_THREADS = 256;
static constexpr u32 GROUPS_MAX = 64;
static constexpr u32 VECTOR_BYTES = 16;
static constexpr u32 ROW_BYTES = GROUP_THREADS * VECTOR_BYTES;
static constexpr u32 SLICE_WORDS = 256;
static constexpr u32 GENERATOR = 0xedb88320;

// The memory of a launch on the GPU, by offsets in bytes: the XOR of the groups that have finished, their number, a factor
// for each group, and the pieces.
static constexpr u32 SUM_OFFSET = 0;
static constexpr u32 FINISHED_OFFSET = 4;
static constexpr u32 FACTORS_OFFSET = 16;
static constexpr u32 PIECES_OFFSET = FACTORS_OFFSET + 4 * GROUPS_MAX;

enum Mode : u32 {
    // From the block to the pieces.
    SCATTER = 0,
    // From the pieces to the block.
    GATHER = 1,
    // As `SCATTER`, but the pieces end as zeros unless their checksum is `expected_crc32`.
    SCATTER_VERIFIED = 2,
};

struct Parameters {
    // Memory of the GPU or pinned memory of the host, aligned to 16 bytes.
    u64 block;
    u64 launch;
    // The tables of `checksum.rs`: a slice for each of a thread's 16 bytes, and then a factor for each thread.
    u64 tables;
    // Receives the crc32.
    u64 result;
    u32 piece_count;
    // Length of the block in bytes.
    u32 len;
    // Bytes for each group, a multiple of `ROW_BYTES`.
    u32 chunk_bytes;
    Mode mode;
    u32 expected_crc32;
};

// A part of the block. The pieces have no gaps. One with the address 0 is not written, and is read as zeros.
struct alignas(16) Piece {
    u64 address;
    u32 start;
    u32 end;
};

// The bytes of one thread in one row. An array would need local memory, because single bytes have a variable index.
struct alignas(16) Vector {
    u64 low;
    u64 high;
};

// All accesses to global memory use these functions, so that the fake driver can replace and check them.
#ifdef __CUDACC__
template <typename T> __device__ T* global_pointer(u64 address) {
    return static_cast<T*>(__cvta_global_to_generic(address));
}

template <typename T> __device__ T load(u64 address) {
    return *global_pointer<T>(address);
}

template <typename T> __device__ void store(u64 address, T value) {
    *global_pointer<T>(address) = value;
}
#endif

// Finds the address of a block's bytes in the pieces. The offsets must ascend.
class PieceCursor {
  public:
    // Starts at the first piece that ends behind `offset`, or else at the last one.
    __device__ PieceCursor(const Parameters& parameters, u32 offset) {
        u64 pieces = parameters.launch + PIECES_OFFSET;
        u32 low = 0;
        u32 high = parameters.piece_count - 1;
        while (low < high) {
            u32 middle = (low + high) / 2;
            if (offset < load<Piece>(pieces + middle * sizeof(Piece)).end) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        entry = pieces + low * sizeof(Piece);
        piece = load<Piece>(entry);
    }

    // Moves to the piece with the byte at `offset`, and returns the address of that byte; 0 if the piece has none.
    __device__ u64 seek(u32 offset) {
        while (offset >= piece.end) {
            entry += sizeof(Piece);
            piece = load<Piece>(entry);
        }
        return piece.address == 0 ? 0 : piece.address + (offset - piece.start);
    }

    __device__ u32 piece_end() const {
        return piece.end;
    }

  private:
    u64 entry;
    Piece piece;
};

// Copies a value, and returns it. The address 0 is not written, and is read as zeros.
template <typename T> __device__ T move_value(u64 in_block, u64 in_piece, Mode mode) {
    u64 from = mode == GATHER ? in_piece : in_block;
    u64 to = mode == GATHER ? in_block : in_piece;
    T value = {};
    if (from != 0) {
        value = load<T>(from);
    }
    if (to != 0) {
        store<T>(to, value);
    }
    return value;
}

// Copies the 16 bytes from `offset` on, and returns them. Bytes behind the end of the block count as zeros.
__device__ Vector move_vector(const Parameters& parameters, PieceCursor& cursor, u32 offset) {
    Vector vector = {};
    if (offset >= parameters.len) {
        return vector;
    }
    u64 in_piece = cursor.seek(offset);
    u32 end = offset + VECTOR_BYTES;
    if (end <= parameters.len && end <= cursor.piece_end() && in_piece % VECTOR_BYTES == 0) {
        return move_value<Vector>(parameters.block + offset, in_piece, parameters.mode);
    }
    for (u32 at = offset; at < end && at < parameters.len; at++) {
        u64 byte = move_value<u8>(parameters.block + at, cursor.seek(at), parameters.mode);
        u32 position = at - offset;
        if (position < 8) {
            vector.low |= byte << (8 * position);
        } else {
            vector.high |= byte << (8 * (position - 8));
        }
    }
    return vector;
}

// Adds 16 bytes to a CRC and advances it by one row, with one lookup for each byte.
__device__ u32 add_row(u32 crc, Vector vector, const u32* slices) {
    vector.low ^= crc;
    u32 next = 0;
    for (u32 position = 0; position < 8; position++) {
        next ^= slices[position * SLICE_WORDS + u8(vector.low >> (8 * position))];
        next ^= slices[(position + 8) * SLICE_WORDS + u8(vector.high >> (8 * position))];
    }
    return next;
}

// Multiplies two polynomials modulo the generator.
__device__ u32 multiply(u32 factor, u32 value) {
    u32 product = 0;
    for (; factor != 0; factor <<= 1) {
        if (factor >> 31) {
            product ^= value;
        }
        value = (value >> 1) ^ ((value & 1) ? GENERATOR : 0);
    }
    return product;
}

// Copies this thread's bytes of its group's chunk. Returns their CRC at the end of the chunk.
__device__ u32 move_share(const Parameters& parameters, const u32* slices) {
    u32 chunk_start = blockIdx.x * parameters.chunk_bytes;
    u32 first = chunk_start + threadIdx.x * VECTOR_BYTES;
    PieceCursor cursor(parameters, first);
    u32 crc = 0;
    for (u32 offset = first; offset < chunk_start + parameters.chunk_bytes; offset += ROW_BYTES) {
        crc = add_row(crc, move_vector(parameters, cursor, offset), slices);
    }
    // The CRC is now 16 bytes for each earlier thread beyond the end of the chunk. The thread's factor moves it back.
    u32 factor = load<u32>(parameters.tables + 4 * (VECTOR_BYTES * SLICE_WORDS + threadIdx.x));
    return multiply(factor, crc);
}

// Adds the CRC of this group's chunk to that of the block. The last group writes the result.
// Returns true in that group if the block has to be cleared.
__device__ bool finish_group(const Parameters& parameters, u32 chunk_crc) {
    u32 factor = load<u32>(parameters.launch + FACTORS_OFFSET + 4 * blockIdx.x);
    u32* sum = global_pointer<u32>(parameters.launch + SUM_OFFSET);
    atomicXor(sum, multiply(factor, chunk_crc));
    // The last group must see the sums of all others, and write zeros only after their bytes.
    __threadfence();
    u32 earlier_groups = atomicAdd(global_pointer<u32>(parameters.launch + FINISHED_OFFSET), 1);
    if (earlier_groups + 1 < gridDim.x) {
        return false;
    }
    __threadfence();
    u32 crc32 = atomicXor(sum, 0);
    store<u32>(parameters.result, crc32);
    return parameters.mode == SCATTER_VERIFIED && crc32 != parameters.expected_crc32;
}

// Writes zeros to this thread's share of all pieces. That is rare, so one group does it alone.
__device__ void clear_share(const Parameters& parameters) {
    PieceCursor cursor(parameters, 0);
    for (u32 at = threadIdx.x; at < parameters.len; at += GROUP_THREADS) {
        u64 in_piece = cursor.seek(at);
        if (in_piece != 0) {
            store<u8>(in_piece, 0);
        }
    }
}

extern "C" __global__ void __launch_bounds__(GROUP_THREADS) hearth_move_block(const Parameters parameters) {
    __shared__ u32 slices[VECTOR_BYTES * SLICE_WORDS];
    __shared__ u32 chunk_crc;
    __shared__ bool must_clear;

    for (u32 word = threadIdx.x; word < VECTOR_BYTES * SLICE_WORDS; word += GROUP_THREADS) {
        slices[word] = load<u32>(parameters.tables + 4 * word);
    }
    if (threadIdx.x == 0) {
        chunk_crc = 0;
    }
    __syncthreads();

    atomicXor(&chunk_crc, move_share(parameters, slices));
    // Other groups must see this thread's bytes before its group counts as finished.
    __threadfence();
    __syncthreads();

    if (threadIdx.x == 0) {
        must_clear = finish_group(parameters, chunk_crc);
    }
    __syncthreads();

    // Some attention kernels read the unused slots of a page, and would spread a NaN from there to the answer.
    if (must_clear) {
        clear_share(parameters);
    }
}
