// 1-bit sign compression: fused error feedback, scaling and bit packing; decoding; and majority vote.
//
//   sign_pack      12.125 B an element: c = g + (e - copysign(scale, e)); bits; sums of |c|
//   sign_scales    the sums of each segment, in a fixed order: 8 B for each 1,024 elements
//   sign_sum       8 + m / 8 B: weight * g plus m payloads, which sign_pack then encodes
//   sign_residual  8 B; sign_add 8.125 B, or 4.125 B if it overwrites; sign_majority (m + 1) / 8 B
//
// Each warp processes a chunk of 1,024 elements. Chunk c writes its partial sum of segment s to slot c + s.
// Consecutive (c, s) pairs increase c, s or both, so no two pairs share a slot.
//
//     chunks     |    0    |    1    |    2    |
//     segments   |  0 |      1      |  2  | 3  |      slots 0, 1, 2, 3, 4, 5
#include "common.cuh"

constexpr int RUNS = 8;
constexpr int CHUNK = RUNS * 128;
constexpr i64 FEW = 32;  // segments with more partial sums than this are summed by the whole block

// Returns the segment in low..high that holds element i: the last one that starts at or before i.
DEVICE i64 segment_of(const i64* bounds, i64 low, i64 high, i64 i) {
    while (low < high) {
        const i64 middle = (low + high + 1) / 2;
        if (bounds[middle] <= i)
            low = middle;
        else
            high = middle - 1;
    }
    return low;
}

struct Chunk {
    i64 number, start, stop;  // the chunk's index and its element range
    i64 first, last;          // the first and last segment that it overlaps
};

// Returns the chunk of the calling warp.
DEVICE Chunk chunk_of(i64 n, const i64* bounds, i64 segments) {
    Chunk chunk;
    chunk.number = (i64)blockIdx.x * WARPS + warp();
    chunk.start = chunk.number * CHUNK;
    chunk.stop = chunk.start + CHUNK < n ? chunk.start + CHUNK : n;
    chunk.first = segment_of(bounds, 0, segments - 1, chunk.start);
    chunk.last = bounds[chunk.first + 1] >= chunk.stop ? chunk.first
                                                       : segment_of(bounds, chunk.first, segments - 1, chunk.stop - 1);
    return chunk;
}

DEVICE int size_of(const Chunk& chunk) { return (int)(chunk.stop - chunk.start); }

// Returns whether the chunk is whole and lies in one segment. With aligned arrays, such a chunk takes the FAST path.
DEVICE bool is_plain(const Chunk& chunk) { return size_of(chunk) == CHUNK && chunk.first == chunk.last; }

// Returns the place in the chunk of a lane's first element in run j. A lane has 4 neighbouring elements in each run.
DEVICE int run_offset(int j) { return j * 128 + lane() * 4; }

// Calls visit(j, q) for the lane's elements in segment s, in COUNT runs from run `from` on.
template <bool FAST, int COUNT, typename Visit>
DEVICE void for_segment(const i64* bounds, const Chunk& chunk, i64 s, int from, Visit visit) {
    const int low = FAST || s == chunk.first ? 0 : (int)(bounds[s] - chunk.start);
    const int high = (int)((FAST || s == chunk.last ? chunk.stop : bounds[s + 1]) - chunk.start);
#pragma unroll
    for (int j = from; j < from + COUNT; ++j)
#pragma unroll
        for (int q = 0; q < 4; ++q)
            if (FAST || (low <= run_offset(j) + q && run_offset(j) + q < high)) visit(j, q);
}

// Calls visit(j, q, scale) for the lane's elements in COUNT runs from run `from` on, with their segments' scales.
template <bool FAST, int COUNT, typename Visit>
DEVICE void for_elements(const float* scales, const i64* bounds, const Chunk& chunk, int from, Visit visit) {
#pragma unroll 1
    for (i64 s = chunk.first; s <= (FAST ? chunk.first : chunk.last); ++s) {
        const float scale = scales[s];
        for_segment<FAST, COUNT>(bounds, chunk, s, from, [&](int j, int q) { visit(j, q, scale); });
    }
}

// Loads a lane's elements of COUNT runs from run `from` on.
template <bool FAST, int COUNT>
DEVICE void load_runs(const float* p, const Chunk& chunk, int from, float (&x)[RUNS][4]) {
#pragma unroll
    for (int j = from; j < from + COUNT; ++j) load_quad<FAST>(p + chunk.start, run_offset(j), size_of(chunk), x[j]);
}

template <bool FAST>
DEVICE void store_runs(float* p, const Chunk& chunk, const float (&x)[RUNS][4]) {
#pragma unroll
    for (int j = 0; j < RUNS; ++j) store_quad<FAST>(p + chunk.start, run_offset(j), size_of(chunk), x[j]);
}

// Returns what is left of c when its sign has been sent with this scale.
DEVICE float residual_of(float c, float scale) { return __fsub_rn(c, copysignf(scale, c)); }

// Loads RUNS / 2 runs of g from run ``half`` on, and adds their error-feedback residual.
template <bool FAST>
DEVICE void correct(const float* g, const float* e, const float* e_scales, const i64* bounds, const Chunk& chunk,
                    int half, float (&x)[RUNS][4]) {
    float y[RUNS][4];
    load_runs<FAST, RUNS / 2>(g, chunk, half, x);
    if (!e) return;
    load_runs<FAST, RUNS / 2>(e, chunk, half, y);
    for_elements<FAST, RUNS / 2>(e_scales, bounds, chunk, half, [&](int j, int q, float scale) {
        x[j][q] = __fadd_rn(x[j][q], residual_of(y[j][q], scale));
    });
}

// Packs the sign bits of the warp's chunk. Lane l returns the chunk's l-th 32-bit word.
DEVICE u32 pack_signs(const float (&x)[RUNS][4]) {
    u32 lane_word = 0;
#pragma unroll
    for (int j = 0; j < RUNS; ++j) {
        u32 word = 0;
        for (int q = 0; q < 4; ++q) word |= __float_as_uint(x[j][q]) >> 31 << q;
        // A lane has 4 signs of the run, so 8 neighbouring lanes make up one word.
        word <<= 4 * (lane() & 7);
        for (int d = 1; d < 8; d <<= 1) word |= __shfl_xor_sync(ALL, word, d);
        word = __shfl_sync(ALL, word, (lane() & 3) * 8);  // run j's four words go to lanes 4j..4j + 3
        if (lane() >> 2 == j) lane_word = word;
    }
    return lane_word;
}

// Writes the sum of the chunk's magnitudes in each segment that it overlaps. The whole warp must call this.
template <bool FAST>
DEVICE void sum_segments(const float (&x)[RUNS][4], const i64* bounds, const Chunk& chunk, double* partials) {
#pragma unroll 1
    for (i64 s = chunk.first; s <= (FAST ? chunk.first : chunk.last); ++s) {
        double sum = 0;
        for_segment<FAST, RUNS>(bounds, chunk, s, 0, [&](int j, int q) { sum += (double)fabsf(x[j][q]); });
        sum = warp_sum(sum);
        if (lane() == 0) partials[chunk.number + s] = sum;
    }
}

template <bool FAST>
DEVICE void pack_chunk(const float* g, const float* e, const float* e_scales, float* c, const i64* bounds,
                       const Chunk& chunk, i64 n, u8* bits, double* partials, u64* status) {
    float x[RUNS][4];
#pragma unroll
    for (int half = 0; half < RUNS; half += RUNS / 2) correct<FAST>(g, e, e_scales, bounds, chunk, half, x);
    if (c) store_runs<FAST>(c, chunk, x);
    bool bad = false;
#pragma unroll
    for (int j = 0; j < RUNS; ++j)
        for (int q = 0; q < 4; ++q) bad |= magnitude(x[j][q]) >= INFINITE;
    note_if_any(bad, status);
    const u32 word = pack_signs(x);
    const i64 byte = chunk.start / 8 + lane() * 4;
    store_word(bits + byte, (n + 7) / 8 - byte, word);
    sum_segments<FAST>(x, bounds, chunk, partials);
}

KERNEL(THREADS)
sign_pack(const float* g, const float* e, const float* e_scales, float* c, i64 n, const i64* bounds, i64 segments,
          u8* bits, double* partials, u64* status) {
    if (((i64)blockIdx.x * WARPS + warp()) * CHUNK >= n) return;
    const Chunk chunk = chunk_of(n, bounds, segments);
    if (is_plain(chunk) && aligned(g, 16) && aligned(e, 16) && aligned(c, 16))
        pack_chunk<true>(g, e, e_scales, c, bounds, chunk, n, bits, partials, status);
    else
        pack_chunk<false>(g, e, e_scales, c, bounds, chunk, n, bits, partials, status);
}

// Each block reduces ``each`` segments: one thread per short segment, and all threads together for a long one.
KERNEL(THREADS)
sign_scales(const double* partials, const i64* bounds, i64 segments, int each, float* scales) {
    __shared__ double sums[WARPS];
    const i64 start = (i64)blockIdx.x * each;
    const i64 stop = start + each < segments ? start + each : segments;
    for (i64 s = start + threadIdx.x; s < stop; s += THREADS) {
        const i64 low = bounds[s];
        const i64 high = bounds[s + 1];
        const i64 first = low / CHUNK;
        const i64 last = (high - 1) / CHUNK;
        if (last - first >= FEW) continue;
        double sum = 0;
        if (high > low)
            for (i64 c = first; c <= last; ++c) sum += partials[c + s];
        scales[s] = high > low ? (float)(sum / (double)(high - low)) : 0.0f;
    }
    // The long segments, which the loop above has skipped.
    for (i64 s = start; s < stop; ++s) {
        const i64 low = bounds[s];
        const i64 high = bounds[s + 1];
        const i64 first = low / CHUNK;
        const i64 last = (high - 1) / CHUNK;
        if (last - first < FEW) continue;
        double sum = 0;
        for (i64 c = first + threadIdx.x; c <= last; c += THREADS) sum += partials[c + s];
        sum = warp_sum(sum);
        if (lane() == 0) sums[warp()] = sum;
        __syncthreads();
        if (threadIdx.x == 0) {
            sum = 0;
            for (int w = 0; w < WARPS; ++w) sum += sums[w];
            scales[s] = (float)(sum / (double)(high - low));
        }
        __syncthreads();
    }
}

template <bool FAST>
DEVICE void residual_chunk(const float* c, const i64* bounds, const Chunk& chunk, const float* scales, float* out) {
    float x[RUNS][4];
    load_runs<FAST, RUNS>(c, chunk, 0, x);
    for_elements<FAST, RUNS>(scales, bounds, chunk, 0, [&](int j, int q, float scale) {
        x[j][q] = residual_of(x[j][q], scale);
    });
    store_runs<FAST>(out, chunk, x);
}

KERNEL(THREADS)
sign_residual(const float* c, i64 n, const i64* bounds, i64 segments, const float* scales, float* out) {
    if (((i64)blockIdx.x * WARPS + warp()) * CHUNK >= n) return;
    const Chunk chunk = chunk_of(n, bounds, segments);
    if (is_plain(chunk) && aligned(c, 16) && aligned(out, 16))
        residual_chunk<true>(c, bounds, chunk, scales, out);
    else
        residual_chunk<false>(c, bounds, chunk, scales, out);
}

template <bool FAST>
DEVICE void add_chunk(const u8* bits, const i64* bounds, const Chunk& chunk, const float* scales, float weight,
                      int adds, float* out) {
    float x[RUNS][4] = {};
    if (adds) load_runs<FAST, RUNS>(out, chunk, 0, x);
    bits += chunk.start / 8;
    u32 signs = 0;  // bit 4 j + q belongs to x[j][q]
#pragma unroll
    for (int j = 0; j < RUNS; ++j) {
        // A lane's 4 elements are the lower or the upper half of a byte.
        const int offset = run_offset(j);
        if (FAST || offset < size_of(chunk)) signs |= ((u32)bits[offset / 8] >> (offset & 4) & 15) << 4 * j;
    }
    for_elements<FAST, RUNS>(scales, bounds, chunk, 0, [&](int j, int q, float scale) {
        const float step = __fmul_rn(weight, scale);
        x[j][q] = __fadd_rn(x[j][q], signs >> (4 * j + q) & 1 ? -step : step);
    });
    store_runs<FAST>(out, chunk, x);
}

// Without ``adds``, out counts as zeros and is not read.
KERNEL(THREADS_TIMES_4)
sign_add(const u8* bits, i64 n, const i64* bounds, i64 segments, const float* scales, float weight, int adds,
         float* out) {
    if (((i64)blockIdx.x * WARPS + warp()) * CHUNK >= n) return;
    const Chunk chunk = chunk_of(n, bounds, segments);
    if (is_plain(chunk) && aligned(out, 16))
        add_chunk<true>(bits, bounds, chunk, scales, weight, adds, out);
    else
        add_chunk<false>(bits, bounds, chunk, scales, weight, adds, out);
}

// Writes weight * g plus m payloads to out. Payload j has the signs of row j, and steps[j] as its segments' scales.
KERNEL(THREADS)
sign_sum(const float* g, float weight, const u8* rows, const float* steps, i64 m, i64 n, const i64* bounds,
         i64 segments, float* out) {
    if (((i64)blockIdx.x * WARPS + warp()) * CHUNK >= n) return;
    const Chunk chunk = chunk_of(n, bounds, segments);
    for (i64 i = chunk.start + lane(); i < chunk.stop; i += 32) {
        const i64 segment = segment_of(bounds, chunk.first, chunk.last, i);
        float sum = __fmul_rn(weight, g[i]);
        for (i64 row = 0; row < m; ++row) {
            const float step = steps[row * segments + segment];
            sum = __fadd_rn(sum, rows[row * ((n + 7) / 8) + i / 8] >> (i & 7) & 1 ? -step : step);
        }
        out[i] = sum;
    }
}

// Bit-sliced counters: plane p holds bit p of 32 vote counts, and each row is added with a ripple carry.
KERNEL(THREADS)
sign_majority(const u8* rows, u32 m, i64 nbytes, u8* out) {
    const i64 at = ((i64)blockIdx.x * THREADS + threadIdx.x) * 4;
    if (at >= nbytes) return;
    u32 planes[32];
#pragma unroll
    for (int p = 0; p < 32; ++p) planes[p] = 0;
    for (u32 row = 0; row < m; ++row) {
        u32 carry = load_word(rows + row * nbytes + at, nbytes - at);
#pragma unroll
        for (int p = 0; p < 32; ++p) {
            if (!carry) break;
            const u32 sum = planes[p] ^ carry;
            carry &= planes[p];
            planes[p] = sum;
        }
    }
    // Test count > floor(m / 2), from the highest bit down.
    u32 greater = 0;
    u32 equal_so_far = ALL;
#pragma unroll
    for (int p = 31; p >= 0; --p) {
        const u32 bit = m / 2 >> p & 1 ? ALL : 0;
        greater |= equal_so_far & planes[p] & ~bit;
        equal_so_far &= ~(planes[p] ^ bit);
    }
    store_word(out + at, nbytes - at, greater);
}
