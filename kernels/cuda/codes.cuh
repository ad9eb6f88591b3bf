// The code layout of the quantisers. A lane holds 8 elements, whose codes fill ``width`` whole bytes.
//
// Element q of the 8 has bits [width * q, width * (q + 1)) of a little-endian word. The highest of them is its sign.
#pragma once

#include "common.cuh"

typedef unsigned short u16;

// Loads 8 elements of g + e from index i. Elements beyond n read as 0.
DEVICE void load_eight(const float* g, const float* e, i64 i, i64 n, float (&x)[8]) {
    float low[4], high[4], y[4];
    const bool fast = i + 8 <= n && aligned(g, 16) && aligned(e, 16);
    if (fast) {
        load_quad<true>(g, i, n, low);
        load_quad<true>(g, i + 4, n, high);
    } else {
        load_quad<false>(g, i, n, low);
        load_quad<false>(g, i + 4, n, high);
    }
    for (int q = 0; q < 4; ++q) {
        x[q] = low[q];
        x[4 + q] = high[q];
    }
    if (!e) return;
    for (int half = 0; half < 8; half += 4) {
        if (fast)
            load_quad<true>(e, i + half, n, y);
        else
            load_quad<false>(e, i + half, n, y);
        for (int q = 0; q < 4; ++q) x[half + q] = __fadd_rn(x[half + q], y[q]);
    }
}

// Stores 8 elements from index i on, except those beyond n.
DEVICE void store_eight(float* out, i64 i, i64 n, const float (&x)[8]) {
    const bool fast = i + 8 <= n && aligned(out, 16);
    for (int half = 0; half < 8; half += 4) {
        const float y[4] = {x[half], x[half + 1], x[half + 2], x[half + 3]};
        if (fast)
            store_quad<true>(out, i + half, n, y);
        else
            store_quad<false>(out, i + half, n, y);
    }
}

DEVICE u32 largest(const float (&x)[8]) {
    u32 top = 0;
    for (int q = 0; q < 8; ++q) top = max(top, magnitude(x[q]));
    return top;
}

DEVICE void store_codes(u8* p, int width, u64 word) {
    if (width == 8 && aligned(p, 8)) {
        *reinterpret_cast<u64*>(p) = word;
    } else if (width == 4 && aligned(p, 4)) {
        *reinterpret_cast<u32*>(p) = (u32)word;
    } else if (width == 2 && aligned(p, 2)) {
        *reinterpret_cast<u16*>(p) = (u16)word;
    } else {
        for (int b = 0; b < width; ++b) p[b] = (u8)(word >> 8 * b);
    }
}

DEVICE u64 load_codes(const u8* p, int width) {
    if (width == 8 && aligned(p, 8)) return *reinterpret_cast<const u64*>(p);
    if (width == 4 && aligned(p, 4)) return *reinterpret_cast<const u32*>(p);
    if (width == 2 && aligned(p, 2)) return *reinterpret_cast<const u16*>(p);
    u64 word = 0;
    for (int b = 0; b < width; ++b) word |= (u64)p[b] << 8 * b;
    return word;
}

DEVICE u32 top_level(int width) { return (1u << (width - 1)) - 1; }

// Returns the code of element q, which has this level and the sign of x, at its place in the word.
DEVICE u64 code_at(int q, int width, u32 level, float x) {
    return (u64)(level | __float_as_uint(x) >> 31 << (width - 1)) << width * q;
}

DEVICE u32 level_at(int q, int width, u64 word) { return (u32)(word >> width * q) & top_level(width); }

// Returns x, negated if the code of element q has its sign bit set.
DEVICE float signed_at(int q, int width, u64 word, float x) { return word >> (width * (q + 1) - 1) & 1 ? -x : x; }
