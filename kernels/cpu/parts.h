// Work distribution: n elements are split into parts of whole blocks, one part per thread.
#pragma once
#include <algorithm>
#include <cstdint>
#include <vector>

#include "blocks.h"

// Returns the first element of part `part`, or n if part == parts. The split depends only on n and parts.
inline int64_t part_begin(int64_t n, int32_t parts, int32_t part) {
    if (part == parts) return n;
    const int64_t blocks = (n + BLOCK - 1) / BLOCK;
    return blocks * part / parts * BLOCK;
}

// Makes this thread's streaming stores visible to other threads and processes.
inline void finish_streaming() {
#if defined(__x86_64__)
    __builtin_ia32_sfence();
#endif
}

// Runs work(part) for each part, on one thread each.
template <typename Work>
void for_parts(int32_t parts, const Work& work) {
    if (parts == 1) {
        work(0);
        finish_streaming();
        return;
    }
#pragma omp parallel for schedule(static, 1) num_threads(parts)
    for (int32_t part = 0; part < parts; ++part) {
        work(part);
        finish_streaming();
    }
}

// Returns the maximum of work(part) over all parts. Each thread writes its result only once, because false sharing
// of a running maximum would dominate the run time.
template <typename Work>
uint32_t largest_of_parts(int32_t parts, const Work& work) {
    std::vector<uint32_t> largest(parts, 0);
    for_parts(parts, [&](int32_t part) { largest[part] = work(part); });
    return *std::max_element(largest.begin(), largest.end());
}

// Runs work(begin, length) for each block of a range.
template <typename Work>
void for_blocks(int64_t begin, int64_t end, const Work& work) {
    for (int64_t i = begin; i < end; i += BLOCK) work(i, end - i < BLOCK ? end - i : BLOCK);
}

// Overwrites out[begin..end) block by block. add(i, length, sum) adds the block's values to the zeros in `sum`,
// which are in the L1 cache.
template <typename Add>
void write_blocks(const Blocks& blocks, float* out, int64_t begin, int64_t end, bool streams, const Add& add) {
    alignas(64) float room[BLOCK];
    for_blocks(begin, end, [&](int64_t i, int64_t length) {
        float* const sum = streams ? room : out + i;
        std::fill_n(sum, length, 0.0f);
        add(i, length, sum);
        if (streams) blocks.scale_add(sum, 1, nullptr, out + i, length, true);
    });
}
