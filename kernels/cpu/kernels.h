// The CPU kernels. hpc_fl/compression/backends documents each one, with the same arguments in the same order.
//
// module.cpp passes Python's arguments unvalidated, so each kernel checks its sizes with `require` before writing.
//
// Throughout, g is the update, e the error-feedback residual that is added to it, and c the memory for the next
// residual. A kernel writes its results to arrays that the caller has allocated.
#pragma once
#include <cstdint>
#include <stdexcept>

#include "blocks.h"

// A view of a contiguous Python array. It is read-only if T is const.
template <typename T, int dimensions = 1>
struct Array {
    T* data = nullptr;
    int64_t size = 0;  // the total number of elements
    int64_t rows = 0;  // the length of the first dimension

    // Returns the address of element i, or null for an array that was None.
    T* from(int64_t i) const { return data ? data + i : nullptr; }
};

// An optional array. None gives a null `data`.
template <typename T>
struct Maybe : Array<T> {
    explicit operator bool() const { return this->data; }
    // Returns whether the array is None or has this size.
    bool fits(int64_t size) const { return !this->data || this->size == size; }
};

// Positions that cut an array into ranges, such as the segments of 1-bit.
using Bounds = Array<const int64_t>;

// The settings of a call: the instruction set, and at most `most` threads with at least `grain` elements each.
struct Run {
    const Blocks& blocks;
    int32_t most;
    int64_t grain;

    // Returns the number of threads for n elements: n / grain, at least 1 and at most `most`.
    int32_t threads(int64_t n) const {
        return n < 2 * grain ? 1 : static_cast<int32_t>(n / grain < most ? n / grain : most);
    }

    // Returns whether an output of n elements (by default 4 MB or more) would leave the cache before it is used.
    bool streams(int64_t n) const { return n / 16 >= grain; }
};

// The errors that kernels detect in data. hpc_fl/compression/backends/refusal.py has the messages, in the same order.
enum Refusal {
    NOT_FINITE = 1, SPARSE_INDEX, SPARSE_VALUE, GAPS_MANY, GAPS_LONG, GAPS_END, MASK_BITS,
    BOUNDS, DESCENDING, BEYOND_MASK, RESIDUAL_WRITTEN, SOURCES,
};

// The exception that a kernel throws for such an error. a, b and c are the numbers in its message, in order.
struct Refused {
    Refusal refusal;
    int64_t a = 0;
    int64_t b = 0;
    int64_t c = 0;
};

// Rejects inconsistent arguments. Python then validates them again to produce a precise message.
inline void require(bool fit) {
    if (!fit) throw std::invalid_argument("sizes or numbers that do not fit together");
}

// Sparsification: topk.cpp and threshold.cpp.
float add_topk(const Run& run, Array<const float> g, Maybe<const float> e, Maybe<float> c, Array<int32_t> indices,
               Array<float> values, double hint);
int64_t add_threshold(const Run& run, Array<const float> g, Maybe<const float> e, Maybe<float> c, double tau,
                      Array<int32_t> indices, Array<float> values);

// One sign bit per element: sign.cpp.
void add_sign(const Run& run, Array<const float> g, Maybe<const float> e, Maybe<const float> e_scales, Maybe<float> c,
              Bounds bounds, Array<uint8_t> bits, Array<float> scales);
void add_sign_sum(const Run& run, Array<const float> g, double weight, Array<const uint8_t, 2> rows,
                  Array<const float, 2> steps, Maybe<const float> e, Maybe<const float> e_scales, Maybe<float> c,
                  Bounds bounds, Array<uint8_t> bits, Array<float> scales);
void sign_residual(const Run& run, Array<const float> c, Bounds bounds, Array<const float> scales, Array<float> out);
void add_signs(const Run& run, Array<const uint8_t> bits, Bounds bounds, Array<const float> scales, double weight,
               Array<float> out);
void write_signs(const Run& run, Array<const uint8_t> bits, Bounds bounds, Array<const float> scales, Array<float> out);
void majority(const Run& run, Array<const uint8_t, 2> rows, Array<uint8_t> out);

// Stochastic and nearest rounding: quantize.cpp.
void add_quantize(const Run& run, Array<const float> g, Maybe<const float> e, Maybe<float> c, int64_t width,
                  int64_t block, uint64_t key, Array<uint8_t> codes, Array<float> scales);
void add_dequantized(const Run& run, Array<const uint8_t> codes, Array<const float> scales, int64_t width,
                     int64_t block, double weight, Array<float> out);
void write_dequantized(const Run& run, Array<const uint8_t> codes, Array<const float> scales, int64_t width,
                       int64_t block, Array<float> out);
void add_rounded(const Run& run, Array<const float> g, Maybe<const float> e, Maybe<float> residual, int64_t width,
                 Array<uint8_t> codes, Array<uint16_t> scales, int64_t adaptive, int64_t key);
void sum_rounded(const Run& run, Array<const uint8_t, 2> rows, Array<const uint16_t, 2> scales,
                 Maybe<const float> shares, int64_t width, double factor, Maybe<const float> base, double weight,
                 Array<float> out, int64_t key);

// Lookahead gossip and random rotations: gossip.cpp. `shared` is named `public` in Python.
void encode_difference(const Run& run, Array<const float> x, Array<const float> shared, Array<const float> residual,
                       Array<uint8_t> bits, Array<float> scales, Array<float> squares);
void mix_lookahead(const Run& run, Array<const uint8_t, 2> rows, Array<const float, 2> scales,
                   Array<const int32_t> sources, Array<const float> weights, double step, double gain, double in_model,
                   double kept, Array<float> x, Array<float> shared, Array<float> pull, Array<float> trend,
                   Array<float> residual);
void store_difference(const Run& run, Array<const float> x, Array<const float> shared, Array<float> residual,
                      Array<float> squares);
void mix_sparse(const Run& run, Array<const int32_t> indices, Array<const float> values, Bounds starts, Bounds stops,
                Array<const float> weights, Maybe<const uint8_t> flips, double weight, double step, double gain,
                double in_model, double kept, Array<float> x, Array<float> shared, Array<float> pull,
                Array<float> trend, Array<float> residual);
void rotate_blocks(const Run& run, Array<const float> x, Array<const uint8_t> flips, int64_t inverse, Array<float> out);
void encode_rotated(const Run& run, Array<const float> x, Array<const uint8_t> flips, Array<float> sent,
                    Array<uint8_t> bits, Array<uint16_t> scales);
void add_rotated(const Run& run, Array<const uint8_t, 2> rows, Array<const uint16_t, 2> scales,
                 Array<const uint8_t> flips, Array<float> out);

// Uncompressed floats: dense.cpp.
int64_t scale_add(const Run& run, Array<const float> x, double weight, Maybe<const float> y, Maybe<float> out,
                  int64_t streams);
void to_halves(const Run& run, Array<const float> x, double weight, Maybe<const uint16_t> y, int64_t bf16,
               Array<uint16_t> out, Maybe<float> rounded);
void from_halves(const Run& run, Array<const uint16_t> x, int64_t bf16, Array<float> out, int64_t streams);

// Chunked top-k with quantised values: chunks.cpp.
void add_chunks(const Run& run, Array<const float> g, Maybe<const float> e, Maybe<float> c, int64_t size, int64_t keep,
                int64_t bits, Array<uint8_t> codes, Array<float> scales, Array<int32_t> steps);
void decode_chunks(const Run& run, Array<const uint8_t> codes, Array<const float> scales, Array<const int32_t> ones,
                   int64_t n, int64_t size, int64_t keep, int64_t bits, Array<int32_t> indices, Array<float> values);

// Sums of sparse vectors: sparse.cpp.
void scatter_add(const Run& run, Array<const int32_t> indices, Array<const float> values, double weight,
                 Array<float> out);
void write_sparse(const Run& run, Array<const int32_t> indices, Array<const float> values, Bounds starts,
                  Array<float> out);
int64_t merge_add(const Run& run, Array<const int32_t> a_indices, Array<const float> a_values,
                  Array<const int32_t> b_indices, Array<const float> b_values, Array<int32_t> indices,
                  Array<float> values);

// Secure aggregation: fixed_point.cpp.
void block_exponents(const Run& run, Array<const float> x, Array<int8_t> exponents);
void encode_fixed(const Run& run, Array<const float> x, int64_t first, Array<const int8_t> exponents,
                  Array<const float> scales, int64_t largest, uint64_t key, int64_t shift, Array<uint32_t> words);
void decode_fixed(const Run& run, Array<const uint32_t> words, int64_t first, Array<const int8_t> exponents,
                  Array<const float> scales, int64_t offset, int64_t shift, int64_t width, Array<float> out);
void add_masks(const Run& run, Array<const uint32_t, 2> masks, int64_t added, Array<uint32_t> words);

// Index coding: index.cpp.
int64_t encode_gaps(const Run& run, Array<const int32_t> indices, Array<uint8_t> out);
void decode_gaps(const Run& run, Array<const uint8_t> code, int64_t n, Array<int32_t> indices);
void encode_mask(const Run& run, Array<const int32_t> indices, Array<uint8_t> mask);
void decode_mask(const Run& run, Array<const uint8_t> mask, int64_t n, Array<int32_t> indices);
