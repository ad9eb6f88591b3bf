// The fixed-point encoding and the masks of secure aggregation.
//
//   fixed_exponents  4 B per value; a warp per block of 256 values
//   fixed_encode     8 B per value, or 12 B if the field is added to a word
//   fixed_decode     8 B per value
//   fixed_masks      8 + 4 m B per word for m masks
#include "common.cuh"

constexpr int SHARED = 256;  // the values that share an exponent
constexpr int ZERO_EXPONENT = -90;
constexpr int NOT_FINITE_EXPONENT = -128;
constexpr float TWO_TO_31 = 2147483648.0f;

DEVICE i64 element() { return (i64)blockIdx.x * THREADS + threadIdx.x; }

// Returns the factor of element i of a part that starts at position ``first`` of its buffer.
DEVICE float scale_of(i64 i, i64 first, const signed char* exponents, const float* scales) {
    return scales[exponents[(first % SHARED + i) / SHARED] + 128];
}

// Returns 16 random bits. `uniform` in hpc_fl/compression/backends/bits.py has the formula and its source.
DEVICE int random_bits(u64 key, u64 place) {
    u32 x = (u32)(place + key + (place >> 32) * 0x9E3779B9u);
    x = (x ^ x >> 16) * 0x7FEB352Du;
    x = ((x ^ x >> 15) + (u32)(key >> 32)) * 0x846CA68Bu;
    return (int)((x ^ x >> 16) & 0xFFFF);
}

KERNEL(THREADS)
fixed_exponents(const float* x, i64 n, signed char* exponents) {
    const i64 block = (i64)blockIdx.x * WARPS + warp();
    const i64 start = block * SHARED;
    u32 top = 0;
    for (int j = lane(); j < SHARED; j += 32)
        if (start + j < n) top = max(top, magnitude(x[start + j]));
    for (int d = 16; d; d >>= 1) top = max(top, __shfl_xor_sync(ALL, top, d));
    if (lane() || start >= n) return;
    const int exponent = (int)(top >> 23) - 127;
    exponents[block] = (signed char)(top >= INFINITE ? NOT_FINITE_EXPONENT : max(exponent, ZERO_EXPONENT));
}

KERNEL(THREADS)
fixed_encode(const float* x, i64 n, i64 first, const signed char* exponents, const float* scales, int largest, u64 key,
             int shift, u32* words) {
    const i64 i = element();
    if (i >= n) return;
    const float product = __fmul_rn(x[i], scale_of(i, first, exponents, scales));
    const float scaled = fabsf(product) < TWO_TO_31 ? product : -TWO_TO_31;
    int integer = (int)(key ? scaled : rintf(scaled));
    if (key) {  // Round stochastically. The fraction and the random bits count in units of 2^-16.
        const int fraction = (int)__fmul_rn(__fsub_rn(scaled, (float)integer), 65536.0f);
        integer = min(max(integer + ((fraction + random_bits(key, (u64)(first + i))) >> 16), -largest), largest);
    }
    // The lowest field overwrites the word, and any other is added to it.
    words[i] = (shift ? words[i] : 0u) + (((u32)integer + (u32)largest) << shift);
}

KERNEL(THREADS)
fixed_decode(const u32* words, i64 n, i64 first, const signed char* exponents, const float* scales, u32 offset,
             int shift, int width, float* out) {
    const i64 i = element();
    if (i >= n) return;
    const int integer = (int)((words[i] >> shift & ALL >> (32 - width)) - offset);
    out[i] = __fmul_rn((float)integer, scale_of(i, first, exponents, scales));
}

// Adds the first `added` rows of masks to the words, and subtracts the others, modulo 2^32.
KERNEL(THREADS)
fixed_masks(const u32* masks, i64 rows, i64 n, i64 added, u32* words) {
    const i64 i = element();
    if (i >= n) return;
    u32 sum = words[i];
    for (i64 row = 0; row < rows; ++row) sum += row < added ? masks[row * n + i] : 0u - masks[row * n + i];
    words[i] = sum;
}
