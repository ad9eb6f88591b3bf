// Stochastic quantisation to ``width`` bits with one scale per block, and its inverse.
//
//   quantize_small  blocks up to 1,024: one pass, 12 + width / 8 B per element; at most a warp per block
//   quantize_scale  larger blocks, first pass: 8 B per element to find the largest magnitudes
//   quantize_large  larger blocks, second pass: 12 + width / 8 B
//   quantize_add    8 + width / 8 B: out += weight * value; 4 B less if it overwrites
#include "codes.cuh"

constexpr int ROUNDS = 4;       // a warp's iterations over a block of 1,024: 32 lanes * 8 elements * 4
constexpr int SMALL = ROUNDS * 256;
constexpr float LARGEST = 3.40282346638528859812e38f;  // finite, so that a scale of 0 gives level 0

struct Rule {
    int width;
    float levels;
    u32 key0, key1;
};

DEVICE Rule rule_of(int width, u64 key) { return {width, (float)top_level(width), (u32)key, (u32)(key >> 32)}; }

// Returns the random bits of an element pair. `uniform` in hpc_fl/compression/backends/bits.py has the formula
// and its source.
DEVICE u32 drawn(const Rule& rule, u64 pair) {
    u32 x = (u32)pair + rule.key0 + (u32)(pair >> 32) * 0x9E3779B9u;
    x ^= x >> 16;
    x *= 0x7FEB352Du;
    x ^= x >> 15;
    x += rule.key1;
    x *= 0x846CA68Bu;
    return x ^ x >> 16;
}

// Turns 16 random bits into (half + 1/2) * 2^-16, which lies in (0, 1).
DEVICE float uniform(u32 half) { return __fadd_rn((float)half * 1.52587890625e-5f, 7.62939453125e-6f); }

// Writes the codes of 8 elements, and their residuals to c.
DEVICE void quantize_eight(const Rule& rule, float scale, i64 i, i64 n, const float (&x)[8], float* c, u8* codes) {
    const float unit = __fdiv_rn(scale, rule.levels);
    const float inverse = fminf(__fdiv_rn(rule.levels, scale), LARGEST);
    u64 word = 0;
    u32 random_bits = 0;
    for (int q = 0; q < 8; ++q) {
        if (i + q >= n) break;
        // Two neighbouring elements share one hash, and take 16 bits of it each.
        random_bits = q % 2 ? random_bits >> 16 : drawn(rule, (u64)(i + q) / 2);
        const float share = __fmul_rn(fabsf(x[q]), inverse);
        const float level = fminf(floorf(__fadd_rn(share, uniform(random_bits & 0xFFFF))), rule.levels);
        // For non-finite input the result is unspecified, but the conversion must not be undefined behaviour.
        const u32 whole = level >= 0.0f ? (u32)level : 0u;
        word |= code_at(q, rule.width, whole, x[q]);
        if (c) c[i + q] = __fsub_rn(x[q], copysignf(__fmul_rn(level, unit), x[q]));
    }
    store_codes(codes + i / 8 * rule.width, rule.width, word);
}

// ``lanes`` is the number of lanes per quantisation block, a power of two. A warp processes 32 / lanes blocks.
KERNEL(THREADS)
quantize_small(const float* g, const float* e, float* c, i64 n, int width, int block, int lanes, u64 key, u8* codes,
               float* scales, u64* status) {
    const Rule rule = rule_of(width, key);
    const int groups = block / 8;
    const int lane_in_block = lane() & (lanes - 1);
    const i64 block_index = ((i64)blockIdx.x * WARPS + warp()) * (32 / lanes) + lane() / lanes;
    const i64 start = block_index * block;
    // x[r] holds group 32 r + lane_in_block of the block, where a group is 8 consecutive elements.
    float x[ROUNDS][8];
    u32 top = 0;
#pragma unroll
    for (int r = 0; r < ROUNDS; ++r) {
        const int group = r * 32 + lane_in_block;
        const bool active = group < groups && (r == 0 || lanes == 32) && start + group * 8 < n;
        if (active) {
            load_eight(g, e, start + group * 8, n, x[r]);
            top = max(top, largest(x[r]));
        }
    }
    for (int d = 1; d < lanes; d <<= 1) top = max(top, __shfl_xor_sync(ALL, top, d));
    note_if_any(top >= INFINITE, status);
    const float scale = __uint_as_float(top);
    if (lane_in_block == 0 && start < n) scales[block_index] = scale;
#pragma unroll
    for (int r = 0; r < ROUNDS; ++r) {
        const int group = r * 32 + lane_in_block;
        const bool active = group < groups && (r == 0 || lanes == 32) && start + group * 8 < n;
        if (active) quantize_eight(rule, scale, start + group * 8, n, x[r], c, codes);
    }
}

// ``scales`` must start at 0. An integer atomicMax works because magnitudes sort like their bit patterns.
KERNEL(THREADS)
quantize_scale(const float* g, const float* e, i64 n, i64 block, float* scales, u64* status) {
    const i64 base = ((i64)blockIdx.x * WARPS + warp()) * SMALL;
    if (base >= n) return;
    const i64 stop = base + SMALL < n ? base + SMALL : n;
    const bool in_one_block = base / block == (stop - 1) / block;
    u32 top = 0;
    bool bad = false;
#pragma unroll
    for (int r = 0; r < ROUNDS; ++r) {
        const i64 i = base + (r * 32 + lane()) * 8;
        if (i >= n) continue;
        float x[8];
        load_eight(g, e, i, n, x);
        const u32 group_top = largest(x);
        bad |= group_top >= INFINITE;
        top = max(top, group_top);
        if (!in_one_block) atomicMax(reinterpret_cast<u32*>(&scales[i / block]), group_top);
    }
    note_if_any(bad, status);
    for (int d = 1; d < 32; d <<= 1) top = max(top, __shfl_xor_sync(ALL, top, d));
    // Read before the atomic to reduce contention: all warps of a large block update the same word.
    u32* scale = reinterpret_cast<u32*>(&scales[base / block]);
    if (in_one_block && lane() == 0 && top > *(volatile u32*)scale) atomicMax(scale, top);
}

// A thread encodes 8 elements with the scale that quantize_scale has found for their block.
KERNEL(THREADS)
quantize_large(const float* g, const float* e, float* c, i64 n, int width, i64 block, u64 key, u8* codes,
               const float* scales) {
    const Rule rule = rule_of(width, key);
    const i64 i = ((i64)blockIdx.x * THREADS + threadIdx.x) * 8;
    if (i >= n) return;
    float x[8];
    load_eight(g, e, i, n, x);
    quantize_eight(rule, scales[i / block], i, n, x, c, codes);
}

// Without ``adds``, out counts as zeros and is not read.
KERNEL(THREADS)
quantize_add(const u8* codes, const float* scales, int width, i64 block, float weight, int adds, float* out, i64 n) {
    const i64 i = ((i64)blockIdx.x * THREADS + threadIdx.x) * 8;
    if (i >= n) return;
    const float unit = __fdiv_rn(scales[i / block], (float)top_level(width));
    const u64 word = load_codes(codes + i / 8 * width, width);
    float x[8] = {};
    if (adds) load_eight(out, nullptr, i, n, x);
    for (int q = 0; q < 8; ++q) {
        const float value = __fmul_rn((float)level_at(q, width, word), unit);
        x[q] = __fadd_rn(x[q], __fmul_rn(weight, signed_at(q, width, word, value)));
    }
    store_eight(out, i, n, x);
}
