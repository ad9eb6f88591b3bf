// Sparse buffers: ascending int32 indices and their float32 values.
#include <algorithm>
#include <cmath>
#include <vector>

#include "kernels.h"
#include "parts.h"

// Validates all indices and values before it adds anything.
void scatter_add(const Run& run, Array<const int32_t> index, Array<const float> value, double weight,
                 Array<float> to) {
    const int64_t k = index.size;
    const int64_t n = to.size;
    require(value.size == k);
    const int32_t threads = run.threads(k);
    const int32_t* const indices = index.data;
    const float* const values = value.data;
    float* const out = to.data;
    const float float_weight = static_cast<float>(weight);
    std::vector<uint8_t> bad_index(threads, 0), bad_value(threads, 0);
    for_parts(threads, [&](int32_t part) {
        bool indices_valid = true, finite = true;
        const int64_t end = part_begin(k, threads, part + 1);
        for (int64_t j = part_begin(k, threads, part); j < end; ++j) {
            indices_valid &= indices[j] > (j ? indices[j - 1] : -1) && indices[j] < n;
            finite &= std::isfinite(values[j]);
        }
        bad_index[part] = !indices_valid;
        bad_value[part] = !finite;
    });
    for (int32_t part = 0; part < threads; ++part)
        if (bad_index[part]) throw Refused{SPARSE_INDEX, n};
    for (int32_t part = 0; part < threads; ++part)
        if (bad_value[part]) throw Refused{SPARSE_VALUE};
    for_parts(threads, [&](int32_t part) {
        constexpr int64_t ahead = 16;  // the prefetch distance, in indices
        const int64_t end = part_begin(k, threads, part + 1);
        for (int64_t j = part_begin(k, threads, part); j < end; ++j) {
            if (j + ahead < end) __builtin_prefetch(out + indices[j + ahead], 1);
            out[indices[j]] += float_weight * values[j];
        }
    });
}

void write_sparse(const Run& run, Array<const int32_t> index, Array<const float> value, Bounds starts,
                  Array<float> out) {
    const int64_t k = index.size;
    const int64_t n = out.size;
    const int64_t terms = starts.size - 1;
    require(value.size == k);
    const int32_t* const indices = index.data;
    const int64_t* const at = starts.data;
    if (terms < 0 || at[0] != 0 || at[terms] != k || !std::is_sorted(at, at + terms + 1)) throw Refused{BOUNDS, k};
    // Term j has the entries at[j] to at[j + 1]. Its indices must ascend strictly within 0 to n - 1.
    for (int64_t term = 0; term < terms; ++term) {
        if (at[term] == at[term + 1]) continue;
        int32_t bad = indices[at[term]] < 0 || indices[at[term + 1] - 1] >= n;
        for (int64_t j = at[term] + 1; j < at[term + 1]; ++j) bad |= indices[j] <= indices[j - 1];
        if (bad) throw Refused{SPARSE_INDEX, n};
    }
    const int32_t threads = run.threads(n);
    for_parts(threads, [&](int32_t part) {
        const int64_t begin = part_begin(n, threads, part);
        // Each thread writes a range of `out`. next[term] is the term's first entry that it has yet to add.
        std::vector<int64_t> next(terms);
        for (int64_t term = 0; term < terms; ++term)
            next[term] = std::lower_bound(indices + at[term], indices + at[term + 1], begin) - indices;
        write_blocks(run.blocks, out.data, begin, part_begin(n, threads, part + 1), run.streams(n),
                     [&](int64_t first, int64_t length, float* sum) {
                         for (int64_t term = 0; term < terms; ++term) {
                             int64_t j = next[term];
                             for (; j < at[term + 1] && indices[j] < first + length; ++j)
                                 sum[indices[j] - first] += value.data[j];
                             next[term] = j;
                         }
                     });
    });
}

int64_t merge_add(const Run&, Array<const int32_t> a_index, Array<const float> a_value, Array<const int32_t> b_index,
                  Array<const float> b_value, Array<int32_t> index, Array<float> value) {
    const int64_t a = a_index.size;
    const int64_t b = b_index.size;
    require(a_value.size == a && b_value.size == b && index.size == a + b && value.size == a + b);
    const int32_t* const a_indices = a_index.data;
    const int32_t* const b_indices = b_index.data;
    const float* const a_values = a_value.data;
    const float* const b_values = b_value.data;
    int32_t* const indices = index.data;
    float* const values = value.data;
    int64_t i = 0;
    int64_t j = 0;
    int64_t k = 0;
    // i and j are the next entries of a and b, and k counts the output. Equal indices take both, and add their values.
    while (i < a && j < b) {
        const int32_t left = a_indices[i];
        const int32_t right = b_indices[j];
        const bool takes_a = left <= right;
        const bool takes_b = right <= left;
        indices[k] = takes_a ? left : right;
        values[k++] = takes_a && takes_b ? a_values[i] + b_values[j] : takes_a ? a_values[i] : b_values[j];
        i += takes_a;
        j += takes_b;
    }
    for (; i < a; ++i, ++k) {
        indices[k] = a_indices[i];
        values[k] = a_values[i];
    }
    for (; j < b; ++j, ++k) {
        indices[k] = b_indices[j];
        values[k] = b_values[j];
    }
    return k;
}
