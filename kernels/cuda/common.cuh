// Helpers for all kernels: integer types, unaligned loads, error reporting and ordered stream compaction.
//
// This is plain CUDA C++ without host headers, so NVRTC, nvcc and (with tests/simt/simt.h) g++ can compile it.
#pragma once

typedef unsigned char u8;
typedef unsigned int u32;
typedef long long i64;
typedef unsigned long long u64;

#define DEVICE static __device__ __forceinline__
#define KERNEL(threads) extern "C" __global__ void __launch_bounds__(threads)

constexpr u32 ALL = 0xFFFFFFFFu;
constexpr int THREADS = 256;
constexpr int WARPS = THREADS / 32;
constexpr int QUADS = 4;                         // runs of 4 elements that a thread holds
constexpr int TILE = THREADS * QUADS * 4;        // elements that a block processes at a time
constexpr u32 INFINITE = 0x7F800000u;            // magnitudes from here on are not finite

DEVICE int lane() { return threadIdx.x & 31; }
DEVICE int warp() { return threadIdx.x >> 5; }
DEVICE u32 magnitude(float x) { return __float_as_uint(x) & 0x7FFFFFFFu; }
DEVICE bool aligned(const void* p, u32 bytes) { return ((u64)p & (bytes - 1)) == 0; }

// -- errors --------------------------------------------------------------------------------------------------
// status[0] is the first recorded error (0 if none), [1] and [2] are its numbers, and [3] is the int result.

enum Error {
    NOT_FINITE = 1,
    SPARSE_INDEX = 2,
    SPARSE_VALUE = 3,
    GAPS_MANY = 4,
    GAPS_LONG = 5,
    GAPS_END = 6,
    MASK_BITS = 7,
};
constexpr int RESULT = 3;

// Records an error with its two numbers, unless an earlier one has been recorded.
DEVICE void note(u64* status, Error error, u64 a = 0, u64 b = 0) {
    if (atomicCAS(&status[0], 0ull, (u64)error) == 0) {
        status[1] = a;
        status[2] = b;
    }
}

// Records NOT_FINITE if any lane's ``bad`` is set. The whole warp must call this.
DEVICE void note_if_any(bool bad, u64* status) {
    if (__any_sync(ALL, bad) && lane() == 0) note(status, NOT_FINITE);
}

// -- loads and stores ----------------------------------------------------------------------------------------
// FAST means that the whole tile is in bounds and all arrays are 16-byte aligned. Two instantiations, instead of a
// branch at each load, let the compiler issue all loads of a tile before their first use.

template <bool FAST>
DEVICE void load_quad(const float* p, i64 i, i64 n, float (&x)[4]) {
    if (FAST) {
        const float4 v = *reinterpret_cast<const float4*>(p + i);
        x[0] = v.x;
        x[1] = v.y;
        x[2] = v.z;
        x[3] = v.w;
    } else {
        for (int q = 0; q < 4; ++q) x[q] = i + q < n ? p[i + q] : 0.0f;
    }
}

template <bool FAST>
DEVICE void store_quad(float* p, i64 i, i64 n, const float (&x)[4]) {
    if (FAST) {
        *reinterpret_cast<float4*>(p + i) = make_float4(x[0], x[1], x[2], x[3]);
    } else {
        for (int q = 0; q < 4; ++q)
            if (i + q < n) p[i + q] = x[q];
    }
}

// Loads up to 4 bytes as a little-endian word. Bytes beyond ``left`` read as 0.
DEVICE u32 load_word(const u8* p, i64 left) {
    if (left >= 4 && aligned(p, 4)) return *reinterpret_cast<const u32*>(p);
    u32 word = 0;
    for (int b = 0; b < 4 && b < left; ++b) word |= (u32)p[b] << 8 * b;
    return word;
}

DEVICE void store_word(u8* p, i64 left, u32 word) {
    if (left >= 4 && aligned(p, 4)) {
        *reinterpret_cast<u32*>(p) = word;
        return;
    }
    for (int b = 0; b < 4 && b < left; ++b) p[b] = (u8)(word >> 8 * b);
}

// -- within a warp -------------------------------------------------------------------------------------------

// Returns the sum over all 32 lanes to each of them.
template <typename T>
DEVICE T warp_sum(T x) {
    for (int d = 16; d; d >>= 1) x += __shfl_xor_sync(ALL, x, d);
    return x;
}

// Returns to lane l the sum over lanes 0 to l.
template <typename T>
DEVICE T warp_scan(T x) {
    for (int d = 1; d < 32; d <<= 1) {
        const T y = __shfl_up_sync(ALL, x, d);
        if (lane() >= d) x += y;
    }
    return x;
}

// The unnormalised Hadamard transform of a warp's 256 elements. The butterflies of distance 1 to 4 stay in a lane,
// and those of 8 to 128 pair two lanes.
// Lane l holds the elements 8 l to 8 l + 7.
DEVICE void hadamard(float (&x)[8]) {
#pragma unroll
    for (int d = 1; d < 8; d <<= 1) {
#pragma unroll
        for (int q = 0; q < 8; ++q) {
            if (q & d) continue;
            const float first = x[q];
            const float second = x[q | d];
            x[q] = __fadd_rn(first, second);
            x[q | d] = __fsub_rn(first, second);
        }
    }
    for (int d = 1; d < 32; d <<= 1) {
#pragma unroll
        for (int q = 0; q < 8; ++q) x[q] = __fadd_rn(__shfl_xor_sync(ALL, x[q], d), lane() & d ? -x[q] : x[q]);
    }
}

// -- across blocks: decoupled look-back ----------------------------------------------------------------------
// (Merrill and Garland, Single-pass parallel prefix scan with decoupled look-back, 2016.) A tile publishes its own
// sum, then adds up its predecessors' sums until it reaches one with a complete prefix. Tiles are numbered by an
// atomic ticket, so all predecessors have started in any block schedule. The flag and the sum share one word, so no
// fence is needed between them.

// A tile's state is 0 until it publishes. Then its top two bits say whether the rest is its own sum or a prefix.
constexpr u64 PARTIAL = 1ull << 62;
constexpr u64 PREFIX = 2ull << 62;
constexpr u64 SUM = PARTIAL - 1;

// Returns the sum over all earlier tiles, given this tile's sum ``own``. The total must be below 2^62. All lanes of
// one warp must call this.
DEVICE u64 look_back(u64* states, u32 tile, u64 own) {
    if (tile == 0) {
        if (lane() == 0) atomicExch(&states[0], PREFIX | own);
        return 0;
    }
    if (lane() == 0) atomicExch(&states[tile], PARTIAL | own);
    u64 before = 0;
    // The warp reads 32 earlier tiles at a time. Lane 0 has the nearest one.
    for (i64 at = (i64)tile - 1 - lane();; at -= 32) {
        u64 state = PREFIX;
        do {
            if (at >= 0) state = *reinterpret_cast<volatile u64*>(&states[at]);
            if (__all_sync(ALL, state >> 62)) break;
            __nanosleep(40);
        } while (true);
        // `closed` has a bit for each lane whose tile has a complete prefix. The sum stops at the first of them.
        const u32 closed = __ballot_sync(ALL, state >> 62 == 2);
        const int last = closed ? __ffs(closed) - 1 : 31;
        before += warp_sum(lane() <= last ? state & SUM : 0ull);
        if (closed) break;
    }
    if (lane() == 0) atomicExch(&states[tile], PREFIX | ((before + own) & SUM));
    return before;
}

// Two counters packed into one integer: 16 bits each within a tile, and 31 bits each ("wide") across tiles.
DEVICE u32 pair(u32 first, u32 second) { return first | second << 16; }
DEVICE u64 widen(u32 pair) { return (u64)(pair & 0xFFFF) << 31 | pair >> 16; }
DEVICE u64 first_of(u64 wide) { return wide >> 31; }
DEVICE u64 second_of(u64 wide) { return wide & 0x7FFFFFFF; }

// A block's shared memory for take_ticket and number.
struct Ordered {
    u32 counts[32];
    u32 tile;
    u64 before, total;
};

// Returns the next tile number to every thread of the block.
DEVICE u32 take_ticket(u32* tickets, Ordered& shared) {
    __syncthreads();  // wait for threads that still read the previous tile
    if (threadIdx.x == 0) shared.tile = atomicAdd(tickets, 1u);
    __syncthreads();
    return shared.tile;
}

// Computes an exclusive prefix sum of counter pairs over the tile, ordered by run and then by thread.
//
//     run 0: t0 t1 t2 ... t255 | run 1: t0 t1 ... t255 | ...      in: each thread's counter pair for each run
//     --------------------------------------------------->        out: the sum of the earlier pairs in the tile
//
// Sets shared.before to the wide sum over all earlier tiles, and shared.total to the wide sum of this tile.
template <int RUNS>
DEVICE void number(u32 (&counts)[RUNS], u64* states, Ordered& shared) {
    for (int j = 0; j < RUNS; ++j) {
        const u32 all = warp_scan(counts[j]);
        if (lane() == 31) shared.counts[j * WARPS + warp()] = all;
        counts[j] = all - counts[j];
    }
    __syncthreads();
    if (warp() == 0) {
        // Lane j * WARPS + w holds the total of warp w in run j.
        const u32 warp_total = lane() < RUNS * WARPS ? shared.counts[lane()] : 0;
        const u32 all = warp_scan(warp_total);
        shared.counts[lane()] = all - warp_total;
        const u64 total = widen(__shfl_sync(ALL, all, 31));
        const u64 before = look_back(states, shared.tile, total);
        if (lane() == 0) {
            shared.before = before;
            shared.total = total;
        }
    }
    __syncthreads();
    for (int j = 0; j < RUNS; ++j) counts[j] += shared.counts[j * WARPS + warp()];
}

// Multiplies by the signs and by 1 / sqrt(256).
DEVICE void flip(float (&x)[8], const u8* flips) {
    const u32 lane_flips = flips[lane()];
    for (int q = 0; q < 8; ++q) x[q] = __fmul_rn(x[q], lane_flips >> q & 1 ? -0.0625f : 0.0625f);
}

// Returns the first position in low..high whose index is at least ``bound``.
DEVICE i64 first_from(const int* indices, i64 low, i64 high, i64 bound) {
    while (low < high) {
        const i64 middle = (low + high) / 2;
        if (indices[middle] < bound)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}
