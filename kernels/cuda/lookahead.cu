// The two passes of lookahead gossip. hpc_fl/compression/backends/lookahead.py defines the arithmetic.
//
//   lookahead_encode   12.25 B an element, under 1-bit
//   lookahead_mix      40 + 3 k / 16 B, for k payloads
//   lookahead_store    16.06 B, under top-k
//   lookahead_sparse   36 B, and 8 B for each selected element
//
// `shared` is the array that is named `public` in Python. It is in global memory.
#include "common.cuh"

constexpr int SIGN_BLOCK = 64;
constexpr int ROTATED_BLOCK = 256;
constexpr int CHUNK = 1024;  // the elements of a warp

// Lane l holds the elements l and l + 32 of a block, so that two ballots are the block's sign bits.
KERNEL(THREADS)
lookahead_encode(i64 n, const float* x, const float* shared, const float* residual, u8* bits, float* scales,
                 float* squares) {
    const i64 first = ((i64)blockIdx.x * WARPS + warp()) * CHUNK;
#pragma unroll 4
    for (i64 start = first; start < first + CHUNK && start < n; start += SIGN_BLOCK) {
        float diff[2];
        u32 words[2];
        for (int half = 0; half < 2; ++half) {
            const i64 i = start + 32 * half + lane();
            diff[half] = i < n ? __fsub_rn(__fadd_rn(residual[i], x[i]), shared[i]) : 0.0f;
        }
        for (int half = 0; half < 2; ++half) words[half] = __ballot_sync(ALL, __float_as_uint(diff[half]) >> 31);
        const float sum = warp_sum(__fadd_rn(fabsf(diff[0]), fabsf(diff[1])));
        const float square = warp_sum(__fadd_rn(__fmul_rn(diff[0], diff[0]), __fmul_rn(diff[1], diff[1])));
        // Lanes 0 and 1 each store 32 of the block's sign bits.
        const i64 byte = start / 8 + 4 * lane();
        if (lane() < 2) store_word(bits + byte, (n + 7) / 8 - byte, lane() ? words[1] : words[0]);
        if (lane() == 0) {
            scales[start / SIGN_BLOCK] = __fdiv_rn(sum, (float)(n - start < SIGN_BLOCK ? n - start : SIGN_BLOCK));
            squares[start / SIGN_BLOCK] = square;
        }
    }
}

// A thread mixes QUADS elements, which are THREADS apart. Source 0 is the node's own payload.
KERNEL(THREADS)
lookahead_mix(const u8* rows, const float* scales, i64 m, const int* sources, const float* weights, i64 count,
              float step, float gain, float in_model, float kept, i64 n, float* x, float* shared, float* pull,
              float* trend, float* residual) {
    for (i64 k = 0; k < count; ++k)
        if (sources[k] < 0 || sources[k] >= m) return;
    const i64 nbytes = (n + 7) / 8;
    const i64 blocks = (n + SIGN_BLOCK - 1) / SIGN_BLOCK;
#pragma unroll
    for (int run = 0; run < QUADS; ++run) {
        const i64 i = ((i64)blockIdx.x * QUADS + run) * THREADS + threadIdx.x;
        if (i >= n || !count) return;
        float new_shared = shared[i];
        float new_pull = pull[i];
        float new_trend = __fmul_rn(trend[i], 0.5f);
        float rest = __fsub_rn(__fadd_rn(residual[i], x[i]), new_shared);
        for (i64 k = 0; k < count; ++k) {
            const float scale = scales[sources[k] * blocks + i / SIGN_BLOCK];
            const float sent = rows[sources[k] * nbytes + i / 8] >> (i & 7) & 1 ? -scale : scale;
            if (!k) {
                rest = __fsub_rn(rest, sent);
                new_shared = __fadd_rn(new_shared, sent);
            }
            new_pull = __fadd_rn(new_pull, __fmul_rn(k ? weights[k] : __fsub_rn(weights[k], 1.0f), sent));
            new_trend = __fadd_rn(new_trend, __fmul_rn(weights[k], sent));
        }
        const float mixed = __fadd_rn(__fadd_rn(new_shared, __fmul_rn(step, new_pull)), __fmul_rn(gain, new_trend));
        x[i] = __fadd_rn(mixed, __fmul_rn(in_model, rest));
        shared[i] = new_shared;
        pull[i] = new_pull;
        trend[i] = new_trend;
        residual[i] = __fmul_rn(kept, rest);
    }
}

// A warp processes CHUNK elements, one block at a time, with the lanes of lookahead_encode.
KERNEL(THREADS)
lookahead_store(i64 n, const float* x, const float* shared, float* residual, float* squares) {
    const i64 first = ((i64)blockIdx.x * WARPS + warp()) * CHUNK;
#pragma unroll 4
    for (i64 start = first; start < first + CHUNK && start < n; start += SIGN_BLOCK) {
        float diff[2] = {};
        for (int half = 0; half < 2; ++half) {
            const i64 i = start + 32 * half + lane();
            if (i < n) residual[i] = diff[half] = __fsub_rn(__fadd_rn(residual[i], x[i]), shared[i]);
        }
        const float square = warp_sum(__fadd_rn(__fmul_rn(diff[0], diff[0]), __fmul_rn(diff[1], diff[1])));
        if (lane() == 0) squares[start / SIGN_BLOCK] = square;
    }
}

// A thread block decodes its tile of the node's own payload, and of its neighbours' sum, in shared memory.
KERNEL(THREADS)
lookahead_sparse(i64 k, i64 count, i64 n, const int* indices, const float* values, const i64* starts, const i64* stops,
                 const float* weights, const u8* flips, float weight, float step, float gain, float in_model,
                 float kept, float* x, float* shared, float* pull, float* trend, float* residual) {
    __shared__ float decoded[2 * TILE];
    const i64 first = (i64)blockIdx.x * TILE;
    const i64 last = min(first + TILE, n);
    for (int i = threadIdx.x; i < 2 * TILE; i += THREADS) decoded[i] = 0.0f;
    for (i64 term = 0; term < count; ++term) {
        const i64 low = min(max(starts[term], (i64)0), k);
        const i64 high = min(stops[term], k);
        float* const sums = decoded + (term ? TILE : 0);
        __syncthreads();  // the previous term has been added
        for (i64 j = first_from(indices, low, high, first) + threadIdx.x; j < high; j += THREADS) {
            if (indices[j] < first || indices[j] >= last) break;
            sums[indices[j] - first] = __fadd_rn(sums[indices[j] - first], __fmul_rn(weights[term], values[j]));
        }
    }
    __syncthreads();
    // With flips, each warp rotates whole blocks back. Lane l holds the 8 elements from 8 l on.
    for (int start = warp() * ROTATED_BLOCK; flips && start < 2 * TILE; start += WARPS * ROTATED_BLOCK) {
        if (first + start % TILE + ROTATED_BLOCK > n) continue;
        float y[8];
        for (int q = 0; q < 8; ++q) y[q] = decoded[start + lane() * 8 + q];
        hadamard(y);
        flip(y, flips);
        for (int q = 0; q < 8; ++q) decoded[start + lane() * 8 + q] = y[q];
    }
    __syncthreads();
    for (i64 i = first + threadIdx.x; i < last; i += THREADS) {
        const float own_update = decoded[i - first];
        const float neighbour_sum = decoded[TILE + i - first];
        const float new_shared = __fadd_rn(shared[i], own_update);
        const float rest = __fsub_rn(residual[i], own_update);
        const float new_pull =
            __fadd_rn(__fadd_rn(pull[i], __fmul_rn(__fsub_rn(weight, 1.0f), own_update)), neighbour_sum);
        const float new_trend =
            __fadd_rn(__fadd_rn(__fmul_rn(trend[i], 0.5f), __fmul_rn(weight, own_update)), neighbour_sum);
        const float mixed = __fadd_rn(__fadd_rn(new_shared, __fmul_rn(step, new_pull)), __fmul_rn(gain, new_trend));
        x[i] = __fadd_rn(mixed, __fmul_rn(in_model, rest));
        shared[i] = new_shared;
        pull[i] = new_pull;
        trend[i] = new_trend;
        residual[i] = __fmul_rn(kept, rest);
    }
}
