// Sparse payloads: (index, value) pairs, ascending by index.
//
//   sparse_check    8 B per pair: validates that indices ascend and are in range, and that values are finite
//   sparse_scatter  8 B per pair + 8 B per updated element of out; does nothing if the check failed
//   sparse_write    4 B per element of out + 8 B per pair: sums several vectors, tile by tile in shared memory
//   sparse_merge    at most 16 B per pair: adds two sparse vectors in one pass
#include "common.cuh"

constexpr int ITEMS = 8;  // merged elements per thread
constexpr u32 BAD_INDEX = 1;
constexpr u32 BAD_VALUE = 2;

KERNEL(THREADS)
sparse_check(const int* indices, const float* values, i64 k, i64 n, u32* found) {
    const i64 j = (i64)blockIdx.x * THREADS + threadIdx.x;
    if (j >= k) return;
    const i64 index = indices[j];
    const i64 before = j ? indices[j - 1] : -1;
    u32 bad = index <= before || index >= n ? BAD_INDEX : 0;
    if (magnitude(values[j]) >= INFINITE) bad |= BAD_VALUE;
    if (bad) atomicOr(found, bad);
}

KERNEL(THREADS)
sparse_scatter(const int* indices, const float* values, i64 k, float weight, float* out, i64 n, const u32* found,
               u64* status) {
    const i64 j = (i64)blockIdx.x * THREADS + threadIdx.x;
    if (*found) {
        if (j == 0) note(status, *found & BAD_INDEX ? SPARSE_INDEX : SPARSE_VALUE, (u64)n);
        return;
    }
    if (j >= k) return;
    float* place = out + indices[j];
    *place = __fadd_rn(*place, __fmul_rn(weight, values[j]));
}

// A thread block writes one tile of out. For each term, it searches the first entry in the tile and adds from there.
KERNEL(THREADS)
sparse_write(const int* indices, const float* values, const i64* starts, i64 terms, float* out, i64 n, u64* status) {
    __shared__ float sums[TILE];
    const i64 first = (i64)blockIdx.x * TILE;
    const i64 last = first + TILE < n ? first + TILE : n;
    for (int i = threadIdx.x; i < TILE; i += THREADS) sums[i] = 0.0f;
    for (i64 term = 0; term < terms; ++term) {
        const i64 low = starts[term];
        const i64 high = starts[term + 1];
        // The blocks share the validation, because a search in unsorted indices may miss some of them.
        for (i64 j = low + (i64)blockIdx.x * THREADS + threadIdx.x; j < high; j += (i64)gridDim.x * THREADS)
            if (indices[j] <= (j > low ? indices[j - 1] : -1) || indices[j] >= n) note(status, SPARSE_INDEX, (u64)n);
        __syncthreads();  // the previous term has been added
        for (i64 j = first_from(indices, low, high, first) + threadIdx.x; j < high; j += THREADS) {
            if (indices[j] < first || indices[j] >= last) break;
            sums[indices[j] - first] = __fadd_rn(sums[indices[j] - first], values[j]);
        }
    }
    __syncthreads();
    for (i64 i = first + threadIdx.x; i < last; i += THREADS) out[i] = sums[i - first];
}

struct Pairs {
    const int* indices;
    const float* values;
    i64 size;
};

// Returns how many of the first ``diagonal`` merged elements come from a, with a first among equal indices. The
// result must lie in low..high. (Green, McColl and Bader, GPU Merge Path, 2012.)
DEVICE i64 split(const Pairs& a, const Pairs& b, i64 diagonal, i64 low, i64 high) {
    low = max(low, diagonal - b.size);
    high = min(high, min(diagonal, a.size));
    while (low < high) {
        const i64 middle = (low + high) / 2;
        if (a.indices[middle] <= b.indices[diagonal - 1 - middle])
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

// Merges ITEMS elements from (i, j), and returns a bitmask of those to output. An element of b with the same index
// as the preceding element of a has already been added to it, and is dropped.
DEVICE u32 walk(const Pairs& a, const Pairs& b, i64 i, i64 j, int (&indices)[ITEMS], float (&values)[ITEMS]) {
    u32 kept = 0;
#pragma unroll
    for (int step = 0; step < ITEMS; ++step) {
        if (i >= a.size && j >= b.size) break;
        if (j >= b.size || (i < a.size && a.indices[i] <= b.indices[j])) {
            indices[step] = a.indices[i];
            values[step] = a.values[i];
            if (j < b.size && b.indices[j] == a.indices[i]) values[step] = __fadd_rn(values[step], b.values[j]);
            kept |= 1u << step;
            ++i;
        } else {
            indices[step] = b.indices[j];
            values[step] = b.values[j];
            kept |= (u32)(i == 0 || a.indices[i - 1] != b.indices[j]) << step;
            ++j;
        }
    }
    return kept;
}

KERNEL(THREADS)
sparse_merge(const int* a_indices, const float* a_values, i64 a_size, const int* b_indices, const float* b_values,
             i64 b_size, int* indices, float* values, u32* tickets, u64* states, u64* status) {
    __shared__ Ordered shared;
    __shared__ i64 ends[2];
    const Pairs a = {a_indices, a_values, a_size};
    const Pairs b = {b_indices, b_values, b_size};
    const i64 total = a_size + b_size;
    const i64 base = (i64)take_ticket(tickets, shared) * THREADS * ITEMS;
    // Find the tile's two ends in all of a, then each thread's start between them.
    if (threadIdx.x < 2) ends[threadIdx.x] = split(a, b, min(base + threadIdx.x * THREADS * ITEMS, total), 0, a_size);
    __syncthreads();
    const i64 diagonal = min(base + threadIdx.x * ITEMS, total);
    const i64 i = split(a, b, diagonal, ends[0], ends[1]);
    int merged[ITEMS];
    float sums[ITEMS];
    const u32 kept = walk(a, b, i, diagonal - i, merged, sums);
    // A prefix sum of the kept elements, over all blocks, gives each thread's place in the output.
    u32 before[1] = {pair(__popc(kept), 0)};
    number<1>(before, states, shared);
    u64 place = first_of(shared.before + widen(before[0]));
#pragma unroll
    for (int step = 0; step < ITEMS; ++step) {
        if (!(kept >> step & 1)) continue;
        indices[place] = merged[step];
        values[place++] = sums[step];
    }
    if (threadIdx.x == 0 && base + THREADS * ITEMS >= total) status[RESULT] = first_of(shared.before + shared.total);
}
