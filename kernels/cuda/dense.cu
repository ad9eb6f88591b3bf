// Uncompressed floats. Each thread processes four consecutive elements.
//
//   dense_scale_add    4 B per element and array: out = weight * x + y, and whether x is finite
//   dense_to_halves    6 to 12 B: weight * x + y, rounded to 16 bits
//   dense_from_halves  6 B
#include "common.cuh"

typedef unsigned short u16;

DEVICE i64 first_element() { return ((i64)blockIdx.x * THREADS + threadIdx.x) * 4; }

DEVICE void load_four(const float* p, i64 i, i64 n, float (&x)[4]) {
    if (i + 4 <= n && aligned(p, 16))
        load_quad<true>(p, i, n, x);
    else
        load_quad<false>(p, i, n, x);
}

DEVICE void store_four(float* p, i64 i, i64 n, const float (&x)[4]) {
    if (i + 4 <= n && aligned(p, 16))
        store_quad<true>(p, i, n, x);
    else
        store_quad<false>(p, i, n, x);
}

// status[RESULT] must start at 0. It becomes 1 if an element of x is not finite.
KERNEL(THREADS)
dense_scale_add(const float* x, float weight, const float* y, float* out, i64 n, u64* status) {
    const i64 i = first_element();
    if (i >= n) return;
    float term[4], other[4];
    load_four(x, i, n, term);
    bool bad = false;
    for (int q = 0; q < 4; ++q) bad |= magnitude(term[q]) >= INFINITE;
    if (bad) atomicExch(&status[RESULT], 1ull);
    if (!out) return;
    if (y) load_four(y, i, n, other);
    for (int q = 0; q < 4; ++q) {
        term[q] = __fmul_rn(weight, term[q]);
        if (y) term[q] = __fadd_rn(term[q], other[q]);
    }
    store_four(out, i, n, term);
}

// The conversions use integers, because NVRTC has no cuda_fp16.h without the toolkit's headers.
DEVICE u16 narrowed(float x, bool bf16) {
    if (magnitude(x) > INFINITE) return bf16 ? 0x7FC0 : 0x7E00;
    const u32 size = min(magnitude(x), bf16 ? 0x7F7F0000u : 0x477FE000u);  // Saturate at the largest finite value.
    const u32 sign = __float_as_uint(x) >> 16 & 0x8000;
    // Adding the lowest bit that is kept makes a tie round to even.
    if (bf16) return (u16)(sign | (size + 0x7FFF + (size >> 16 & 1)) >> 16);
    // One unit in the last place of 0.5 is the smallest fp16 subnormal, so the addition does the rounding.
    if (size < 113u << 23) return (u16)(sign | (__float_as_uint(__fadd_rn(__uint_as_float(size), 0.5f)) - 0x3F000000u));
    // A normal fp16 number has an exponent bias that is smaller by 112, and 13 mantissa bits fewer.
    return (u16)(sign | (size - (112u << 23) + 0xFFF + (size >> 13 & 1)) >> 13);
}

DEVICE float widened(u32 half, bool bf16) {
    if (bf16) return __uint_as_float(half << 16);
    const u32 size = half & 0x7FFF;
    const u32 sign = (half & 0x8000) << 16;
    // An fp16 subnormal counts in units of 2^-24.
    if (size < 0x400) return __uint_as_float(sign | __float_as_uint(__fmul_rn((float)size, 5.9604644775390625e-8f)));
    // The exponent biases differ by 127 - 15 = 112. Twice that takes infinity and NaN to the exponent 255.
    return __uint_as_float(sign | ((size << 13) + (size >= 0x7C00 ? 224u << 23 : 112u << 23)));
}

KERNEL(THREADS)
dense_to_halves(const float* x, float weight, const u16* y, int bf16, u16* out, float* rounded, i64 n) {
    const i64 i = first_element();
    if (i >= n) return;
    float term[4];
    load_four(x, i, n, term);
    for (int q = 0; q < 4 && i + q < n; ++q) {
        const float scaled = __fmul_rn(weight, term[q]);
        const u16 half = narrowed(y ? __fadd_rn(scaled, widened(y[i + q], bf16)) : scaled, bf16);
        out[i + q] = half;
        term[q] = widened(half, bf16);
    }
    if (rounded) store_four(rounded, i, n, term);
}

KERNEL(THREADS)
dense_from_halves(const u16* x, int bf16, float* out, i64 n) {
    const i64 i = first_element();
    if (i >= n) return;
    float wide[4];
    for (int q = 0; q < 4; ++q) wide[q] = i + q < n ? widened(x[i + q], bf16) : 0.0f;
    store_four(out, i, n, wide);
}
