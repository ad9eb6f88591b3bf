// Chunked top-k with quantised values. hpc_fl/compression/backends/chunks.py defines the format.
//
//   chunks_encode  12 B per element: a block holds a chunk in registers, finds the k-th magnitude bit by bit,
//                  compacts the selected elements in shared memory, and writes the codes and the residual
//   chunks_decode  one warp decodes one chunk
#include "common.cuh"

constexpr int HELD = TILE / THREADS;  // elements per thread, with stride THREADS
constexpr int FIT_ITERATIONS = 2;
constexpr float LARGEST = 3.40282346638528859812e38f;

// Returns the nearest level: magnitude / scale is rounded to bits / 2 mantissa bits, and such floats count from 1.
DEVICE int level_of(float magnitude, float scale, int bits) {
    const int mantissa = bits / 2;
    const int dropped = 23 - mantissa;
    const u32 key = (__float_as_uint(__fdiv_rn(magnitude, scale)) & 0x7FFFFFFFu) + (1u << (dropped - 1));
    return min(max((int)(key >> dropped) - (127 << mantissa), 0), (1 << (bits - 1)) - 1);
}

// Returns the multiple of the scale that a level stands for.
DEVICE float factor(int level, int bits) {
    return __uint_as_float((u32)(level + (127 << bits / 2)) << (23 - bits / 2));
}

DEVICE float value_of(int level, float scale, int bits) {
    return fminf(__fmul_rn(factor(level, bits), scale), LARGEST);
}

// Returns the least-squares scale for the magnitudes of k elements.
DEVICE float fitted(const float* x, int k, int bits) {
    if (k == 0) return 0.0f;
    float scale = fabsf(x[0]);
    for (int p = 1; p < k; ++p) scale = fminf(scale, fabsf(x[p]));
    for (int turn = 0; turn < FIT_ITERATIONS; ++turn) {
        double sum = 0, squares = 0;
        for (int p = 0; p < k; ++p) {
            const double multiple = factor(level_of(fabsf(x[p]), scale, bits), bits);
            sum += fabsf(x[p]) * multiple;
            squares += multiple * multiple;
        }
        scale = (float)(sum / squares);
    }
    return scale;
}

// Returns the k-th largest magnitude, or another threshold that selects the same k elements. ``counts`` points to
// 31 zeros in shared memory.
DEVICE u32 kth_magnitude(const float (&x)[HELD], u32 k, u32* counts) {
    u32 threshold = 0;
    for (int bit = 30; bit >= 0; --bit) {
        const u32 bound = threshold | 1u << bit;
        u32 reaching = 0;
#pragma unroll
        for (int j = 0; j < HELD; ++j) reaching += magnitude(x[j]) >= bound;
        reaching = warp_sum(reaching);
        if (lane() == 0) atomicAdd(&counts[bit], reaching);
        __syncthreads();
        if (counts[bit] >= k) threshold = bound;
        if (counts[bit] == k) break;
    }
    return threshold;
}

// A thread block encodes one chunk. `start` is the chunk's first element, and `first` its first entry in the output.
KERNEL(THREADS)
chunks_encode(const float* g, const float* e, float* c, i64 n, int size, int keep, int bits, int low, u8* codes,
              float* scales, int* steps, u64* status) {
    __shared__ u32 counts[31], runs[HELD * WARPS], above;
    __shared__ int places[TILE];
    __shared__ float taken[TILE], scale;
    const i64 start = (i64)blockIdx.x * size;
    const i64 first = (i64)blockIdx.x * keep;
    if (start >= n) return;
    const int length = n - start < size ? (int)(n - start) : size;
    const int k = min(keep, length);
    const int width = bits + low;
    if (threadIdx.x < 31) counts[threadIdx.x] = 0;
    float x[HELD];
    bool bad = false;
#pragma unroll
    for (int j = 0; j < HELD; ++j) {
        const int i = j * THREADS + threadIdx.x;
        x[j] = i >= length ? 0.0f : e ? __fadd_rn(g[start + i], e[start + i]) : g[start + i];
        bad |= magnitude(x[j]) >= INFINITE;
    }
    note_if_any(bad, status);
    __syncthreads();
    const u32 threshold = kth_magnitude(x, (u32)k, counts);

    // Count in index order: run j of every warp precedes run j + 1 of any warp.
    const u32 lower_lanes = (1u << lane()) - 1;
    // Bit l of greater[j] and of equal[j] describes x[j] of lane l.
    u32 greater[HELD], equal[HELD];
#pragma unroll
    for (int j = 0; j < HELD; ++j) {
        greater[j] = __ballot_sync(ALL, magnitude(x[j]) > threshold);
        equal[j] = __ballot_sync(ALL, magnitude(x[j]) == threshold && j * THREADS + (int)threadIdx.x < length);
        if (lane() == 0) runs[j * WARPS + warp()] = pair(__popc(greater[j]), __popc(equal[j]));
    }
    __syncthreads();
    // The first warp replaces each run's pair of counts, greater and equal, by their sums over the earlier runs.
    if (warp() == 0) {
        u32 sum = 0;
        for (int run = lane(); run < HELD * WARPS; run += 32) {
            const u32 run_count = runs[run];
            const u32 inclusive = warp_scan(run_count);
            runs[run] = sum + inclusive - run_count;
            sum += __shfl_sync(ALL, inclusive, 31);
        }
        if (lane() == 0) above = sum & 0xFFFF;
    }
    __syncthreads();

    // Compact the selected elements in shared memory. Bit j of selected_mask says that x[j] is one of them.
    const u32 ties = threshold ? (u32)k - above : 0;  // zeros are never selected
    const int selected = (int)(above + ties);
    u32 selected_mask = 0;
#pragma unroll
    for (int j = 0; j < HELD; ++j) {
        const u32 run = runs[j * WARPS + warp()];
        const u32 same = (run >> 16) + __popc(equal[j] & lower_lanes);  // the ties before this element
        const bool is_greater = greater[j] >> lane() & 1;
        const bool is_equal = equal[j] >> lane() & 1;
        if (!is_greater && !(is_equal && same < ties)) continue;
        const u32 place = (run & 0xFFFF) + __popc(greater[j] & lower_lanes) + min(same, ties);
        places[place] = j * THREADS + threadIdx.x;
        taken[place] = x[j];
        selected_mask |= 1u << j;
    }
    // A chunk with fewer than k non-zeros is padded with positions past its end.
    for (int p = selected + threadIdx.x; p < k; p += THREADS) places[p] = length + p - selected;
    __syncthreads();

    // Fit the scale, and write the residual.
    if (threadIdx.x == 0) scales[blockIdx.x] = scale = fitted(taken, selected, bits);
    __syncthreads();
#pragma unroll
    for (int j = 0; j < HELD; ++j) {
        const int i = j * THREADS + threadIdx.x;
        const float sent = selected_mask >> j & 1 ? value_of(level_of(fabsf(x[j]), scale, bits), scale, bits) : 0.0f;
        if (c && i < length) c[start + i] = selected_mask >> j & 1 ? __fsub_rn(x[j], copysignf(sent, x[j])) : x[j];
    }

    // Replace each selected value with its code: from bit 0 on, the level, the sign and the gap's low bits.
    for (int p = threadIdx.x; p < k; p += THREADS) {
        const int gap = places[p] - (p ? places[p - 1] : -1) - 1;
        u32 code = ((u32)gap & ((1u << low) - 1)) << bits;
        if (p < selected) code |= (u32)level_of(fabsf(taken[p]), scale, bits);
        if (p < selected) code |= __float_as_uint(taken[p]) >> 31 << (bits - 1);
        steps[first + p] = 1 + (gap >> low);
        taken[p] = __uint_as_float(code);
    }
    __syncthreads();
    // Every chunk but the last has a multiple of 8 codes, so each chunk starts on a byte.
    for (int byte = threadIdx.x; byte * 8 < k * width; byte += THREADS) {
        u32 packed = 0;
        for (int bit = 0; bit < 8; ++bit) {
            const int at = byte * 8 + bit;
            if (at < k * width) packed |= (__float_as_uint(taken[at / width]) >> at % width & 1) << bit;
        }
        codes[first / 8 * width + byte] = (u8)packed;
    }
}

KERNEL(THREADS)
chunks_decode(const u8* codes, i64 nbytes, const float* scales, const int* ones, i64 n, int size, int keep, int bits,
              int low, int* indices, float* values, u64* status) {
    const i64 chunk = (i64)blockIdx.x * WARPS + warp();
    const i64 start = chunk * size;
    if (start >= n) return;
    const i64 length = n - start < size ? n - start : size;
    const int k = length < keep ? (int)length : keep;
    const int width = bits + low;
    // Each lane decodes one of 32 consecutive codes. A prefix sum of their steps gives the places in the chunk.
    i64 last = -1;
    for (int base = 0; base < k; base += 32) {
        const i64 at = chunk * keep + base + lane();
        const bool active = base + lane() < k;
        u32 code = 0;
        i64 step = 0;
        if (active) {
            const i64 byte = at * width / 8;
            code = load_word(codes + byte, nbytes - byte) >> at * width % 8 & ((1u << width) - 1);
            // The step is the gap plus 1. The gap's high bits are the zeros before its set bit in the unary code.
            step = ((i64)ones[at] - (at ? ones[at - 1] : -1) - 1) * (1 << low) + (code >> bits) + 1;
        }
        const i64 place = last + warp_scan(step);
        last = __shfl_sync(ALL, place, 31);
        if (active) {
            const int level = (int)(code & ((1u << (bits - 1)) - 1));
            const float value = place < length ? value_of(level, scales[chunk], bits) : 0.0f;
            indices[at] = (int)(start + place);
            values[at] = code >> (bits - 1) & 1 ? -value : value;
        }
    }
    if (lane() == 0 && last >= length + k) note(status, SPARSE_INDEX, (u64)n);
}
