// Quantisation to the nearest level with one bf16 scale per block, and the weighted sum of several such rows.
//
//   rounding_add  one pass, 12 + width / 8 B per element
//   rounding_sum  one pass, 4 + m * width / 8 B for m rows; 4 B more with a base
//
// A lane holds 8 elements. A block of 64 therefore lies in 8 neighbouring lanes, and a rotated block of 256 in one
// warp, so neither kernel needs shared memory. hpc_fl/compression/backends/rounding.py defines the arithmetic.
#include "codes.cuh"

constexpr int ROTATED_WIDTH = 2;  // Blocks of up to so many bits an element are rotated.
constexpr u32 LEAST = (127 - 100) << 23;  // the bits of 2^-100
constexpr u32 LIMIT = (127 + 116) << 23;  // the bits of 2^116
constexpr float TOP_COUNT = 2047.0f;

// The rotation's signs for the key 0 in little-endian order, so that byte l belongs to lane l.
constexpr u64 FLIPS_0 = 0xC4F0279B5A3C96E1ull;
constexpr u64 FLIPS_1 = 0x8E71A3CD1DB8E653ull;
constexpr u64 FLIPS_2 = 0xB92C741663D52B8Aull;
constexpr u64 FLIPS_3 = 0xE6835D2C2F49D0B7ull;

// Returns log2 of the number of elements that share a scale.
DEVICE int block_bits(int width) { return width <= ROTATED_WIDTH ? 8 : 6; }
DEVICE i64 blocks_of(i64 n, int width) { return (n + (1 << block_bits(width)) - 1) >> block_bits(width); }
DEVICE float float_of(u32 bf16_bits) { return __uint_as_float(bf16_bits << 16); }
DEVICE u32 nearest(float x, float inverse) { return (u32)floorf(__fadd_rn(__fmul_rn(fabsf(x), inverse), 0.5f)); }

// -- the rotation of a warp's 256 elements -------------------------------------------------------------------

// Multiplies by the signs of a key and by 1 / sqrt(256).
DEVICE void flip_by_key(float (&x)[8], u32 key) {
    // Four lanes share a word of 32 signs, which is hashed with the key. Each lane takes its own byte of the result.
    const u64 word = lane() < 16 ? (lane() < 8 ? FLIPS_0 : FLIPS_1) : (lane() < 24 ? FLIPS_2 : FLIPS_3);
    const u32 fixed = (u32)(word >> 8 * (lane() & 4));
    const u32 product = key * fixed;
    const u32 mixed = (product ^ product >> 16) * (u32)FLIPS_0;
    const u32 flips = (fixed ^ mixed ^ mixed >> 16) >> 8 * (lane() & 3);
    for (int q = 0; q < 8; ++q) x[q] = __fmul_rn(x[q], flips >> q & 1 ? -0.0625f : 0.0625f);
}

// -- levels --------------------------------------------------------------------------------------------------
// Both functions set the levels of a lane's elements, and return the bits of the block's scale.

DEVICE u32 even_levels(const float (&y)[8], float top, int width, u32 (&levels)[8]) {
    const u32 bits = (__float_as_uint(__fdiv_rn(top, (float)top_level(width))) + 0xFFFF) >> 16;
    const float inverse = __fdiv_rn(1.0f, float_of(bits));
    for (int q = 0; q < 8; ++q) levels[q] = nearest(y[q], inverse);
    return bits;
}

// The whole warp must call this.
DEVICE u32 two_levels(const float (&y)[8], float top, u32 (&levels)[8]) {
    const float inverse = __fdiv_rn(TOP_COUNT, top);
    u32 counts[8];
    u32 squares = 0;
    for (int q = 0; q < 8; ++q) {
        counts[q] = nearest(y[q], inverse);
        squares += counts[q] * counts[q];
    }
    squares = warp_sum(squares);
    u32 dot_and_count = 0;  // the dot product, below 2^21, above 9 bits that count the elements of level 1
    for (int q = 0; q < 8; ++q) {
        levels[q] = 256 * counts[q] * counts[q] >= squares;
        dot_and_count += counts[q] * (2 * levels[q] + 1) << 9 | levels[q];
    }
    dot_and_count = warp_sum(dot_and_count);
    const float dot = (float)(dot_and_count >> 9);
    const float norm = (float)(256 + 8 * (dot_and_count & 511));
    const float ratio = fminf(__fdiv_rn((float)squares, dot), __fmul_rn(1.5f, __fdiv_rn(dot, norm)));
    return (__float_as_uint(__fmul_rn(ratio, __fdiv_rn(top, TOP_COUNT))) + 0x8000) >> 16;
}

// Returns the bits of the mean magnitude of a warp's elements, summed by halves.
DEVICE u32 mean_magnitude(const float (&y)[8]) {
    float sums[8];
    for (int q = 0; q < 8; ++q) sums[q] = warp_sum(fabsf(y[q]));
    for (int half = 4; half; half >>= 1)
        for (int q = 0; q < half; ++q) sums[q] = __fadd_rn(sums[q], sums[q + half]);
    return magnitude(__fmul_rn(sums[0], 1.0f / 256));
}

// -- geometric levels, which hpc_fl/compression/backends/geometric_levels.py defines ----------------------------

constexpr int GEOMETRIC = 0x8000;
constexpr int SPACINGS = 8;
constexpr int OCTAVE = 128;

DEVICE bool has_geometric_levels(int width) { return width == 4 || width == 8; }
DEVICE int top_height(u32 scale) { return scale & (GEOMETRIC - SPACINGS); }
DEVICE int height_step(u32 scale, int width) { return (scale % SPACINGS + 2) * (width == 4 ? 64 : 6); }

// Returns the scale of a block whose largest magnitude has the bits `most`, or 0 if the block is not spread.
// `most` becomes 0 if the block's update g is zero. The whole warp must call this.
DEVICE u32 geometric_scale(const float (&g)[8], const float (&y)[8], u32& most) {
    const u32 highest = most >> 16;
    u32 sum_and_count = 0;  // the sum of the depths, above 8 bits that count them
    u32 deepest = 0;
    for (int q = 0; q < 8; ++q) {
        const u32 depth = highest - (magnitude(y[q]) >> 16);
        if (magnitude(g[q]) && depth <= 24 * OCTAVE) {
            sum_and_count += depth << 8 | 1;
            deepest = max(deepest, depth);
        }
    }
    // Combine the 8 lanes that hold the block.
    u32 update_bits = largest(g);
    for (int d = 1; d < 8; d <<= 1) {
        update_bits |= __shfl_xor_sync(ALL, update_bits, d);
        sum_and_count += __shfl_xor_sync(ALL, sum_and_count, d);
        deepest = max(deepest, __shfl_xor_sync(ALL, deepest, d));
    }
    if (!update_bits) most = 0;
    const u32 total = sum_and_count >> 8;
    const u32 count = sum_and_count & 255;
    const bool has_outlier = deepest > 14 * OCTAVE;
    if (total <= 3 * OCTAVE * count && !has_outlier) return 0;
    const u32 reach = max(3 * total / (2 * count), has_outlier ? deepest : 0u);
    const int spacing = min(max((int)((reach + 3 * OCTAVE / 2) / (3 * OCTAVE)) - 2, 0), SPACINGS - 1);
    return GEOMETRIC | ((highest + SPACINGS / 2) / SPACINGS * SPACINGS) | spacing;
}

DEVICE void geometric_levels(const float (&y)[8], u32 scale, int width, u32 (&levels)[8]) {
    const int top = top_height(scale);
    const int step = height_step(scale, width);
    const int last = top_level(width);
    for (int q = 0; q < 8; ++q) {
        const int height = magnitude(y[q]) >> 16;
        const int below_top = (top - height + step - min(step / 2, 3 * OCTAVE / 4)) / step;
        levels[q] = height > max(top - (last - 1) * step - OCTAVE, 0) ? max(last - below_top, 1) : 0;
    }
}

DEVICE float geometric_size(u32 level, u32 scale, int width) {
    const int height = top_height(scale) - (int)(top_level(width) - level) * height_step(scale, width);
    return float_of(level ? max(height, 0) : 0);
}

// -- decoding ------------------------------------------------------------------------------------------------

// Adds `share` times the 8 values of a lane's codes to `sum`. Rotated blocks have the magnitudes 1 and 3 times scale.
DEVICE void add_decoded(u64 word, int width, u32 scale, float share, float (&sum)[8]) {
    const bool geometric = scale & GEOMETRIC && has_geometric_levels(width);
    const float step = geometric ? share : __fmul_rn(float_of(scale), share);
    for (int q = 0; q < 8; ++q) {
        const u32 level = level_at(q, width, word);
        const float size =
            geometric ? geometric_size(level, scale, width) : (float)(width <= ROTATED_WIDTH ? 2 * level + 1 : level);
        sum[q] = __fadd_rn(sum[q], __fmul_rn(signed_at(q, width, word, size), step));
    }
}

// -- kernels -------------------------------------------------------------------------------------------------
// A lane reads its elements before it writes them, so an output may be an input. Lanes beyond n stay for the
// shuffles, unless their whole warp is beyond n.

KERNEL(THREADS)
rounding_add(const float* g, const float* e, float* residual, i64 n, int width, int adaptive, u32 key, u8* codes,
             u16* scales, u64* status) {
    const i64 i = ((i64)blockIdx.x * THREADS + threadIdx.x) * 8;
    if (i - lane() * 8 >= n) return;

    // 1. Add the residual, and rotate.
    const bool rotated = width <= ROTATED_WIDTH;
    const int lanes_per_block = 1 << (block_bits(width) - 3);
    float update[8];  // the lane's elements of g
    float c[8];       // g + e, and finally the new residual
    float y[8];       // what is quantised: g + e, rotated if the width is small
    load_eight(g, nullptr, i, n, update);
    if (e) load_eight(e, nullptr, i, n, c);
    for (int q = 0; q < 8; ++q) y[q] = c[q] = e ? __fadd_rn(update[q], c[q]) : update[q];
    if (rotated) {
        flip_by_key(y, key);
        hadamard(y);
    }

    // 2. The lanes of a block find its top: the largest magnitude, or with 1 bit the mean one.
    u32 top_bits = width == 1 ? mean_magnitude(y) : largest(y);
    for (int d = 1; d < lanes_per_block; d <<= 1) top_bits = max(top_bits, __shfl_xor_sync(ALL, top_bits, d));
    note_if_any(top_bits >= LIMIT, status);
    const u32 spread = adaptive && has_geometric_levels(width) ? geometric_scale(update, y, top_bits) : 0;
    const i64 block = i >> block_bits(width);
    if (block >= blocks_of(n, width)) return;

    // 3. Write the codes and the scale. A block whose top is out of range keeps the levels and the scale 0.
    u32 levels[8] = {};
    u32 scale = 0;
    if (LEAST <= top_bits && top_bits < LIMIT) {
        const float top = __uint_as_float(top_bits);
        if (spread) {
            scale = spread;
            geometric_levels(y, scale, width, levels);
        } else if (width == 1) {
            scale = (top_bits + 0x8000) >> 16;
        } else {
            scale = rotated ? two_levels(y, top, levels) : even_levels(y, top, width, levels);
        }
    }
    u64 word = 0;
    for (int q = 0; q < 8; ++q) word |= code_at(q, width, levels[q], y[q]);
    store_codes(codes + i / 8 * width, width, word);
    if ((lane() & (lanes_per_block - 1)) == 0) scales[block] = (u16)scale;
    if (!residual) return;

    // 4. The new residual is the difference from what a receiver decodes.
    float sent[8] = {};
    add_decoded(word, width, scale, 1.0f, sent);
    if (rotated) {
        hadamard(sent);
        flip_by_key(sent, key);
    }
    for (int q = 0; q < 8; ++q) c[q] = __fsub_rn(c[q], sent[q]);
    store_eight(residual, i, n, c);
}

// No address depends on the contents of ``rows`` or ``scales``, so any bytes are safe.
KERNEL(THREADS)
rounding_sum(const u8* rows, const u16* scales, const float* shares, i64 m, int width, u32 key, float factor,
             const float* base, float weight, float* out, i64 n) {
    const i64 i = ((i64)blockIdx.x * THREADS + threadIdx.x) * 8;
    const i64 block = i >> block_bits(width);
    const i64 blocks = blocks_of(n, width);
    if (block >= blocks) return;
    const i64 row_bytes = (blocks << (block_bits(width) - 3)) * width;
    float sum[8] = {};
    for (i64 j = 0; j < m; ++j) {
        const u64 word = load_codes(rows + j * row_bytes + i / 8 * width, width);
        add_decoded(word, width, scales[j * blocks + block], shares ? shares[j] : 1.0f, sum);
    }
    if (width <= ROTATED_WIDTH) {
        hadamard(sum);
        flip_by_key(sum, key);
    }
    for (int q = 0; q < 8; ++q) sum[q] = __fmul_rn(factor, sum[q]);
    if (base) {
        float x[8];
        load_eight(base, nullptr, i, n, x);
        for (int q = 0; q < 8; ++q) sum[q] = __fadd_rn(__fmul_rn(weight, x[q]), sum[q]);
    }
    store_eight(out, i, n, sum);
}
