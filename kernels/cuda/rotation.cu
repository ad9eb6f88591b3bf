// Random rotations of blocks of 256 elements. hpc_fl/compression/backends/rotation.py defines the arithmetic.
//
//   rotation_blocks  8 B an element
//   rotation_encode  12.13 B
//   rotation_add     8 + m / 8 B, for m rows
//
// A warp holds one block, and a lane 8 of its elements. Where the elements are dealt out to the blocks, the 8 warps
// of a thread block read neighbouring ones, and so share each sector of 32 bytes.
#include "common.cuh"

constexpr int ROTATED_BLOCK = 256;

DEVICE i64 own_block() { return (i64)blockIdx.x * WARPS + warp(); }

// Rotates the warp's block back, and adds it to the elements that were dealt to it.
DEVICE void add_dealt(float (&y)[8], const u8* flips, i64 blocks, i64 n, float* out) {
    hadamard(y);
    flip(y, flips);
    for (int q = 0; q < 8; ++q) {
        const i64 i = (lane() * 8 + q) * blocks + own_block();
        if (i < n) out[i] = __fadd_rn(out[i], y[q]);
    }
}

// Adds a bf16 scale to each of a lane's 8 elements, negated where the element's bit is set.
DEVICE void add_signs(float (&sum)[8], u32 bits, u32 scale_bits) {
    const float scale = __uint_as_float(scale_bits << 16);
    for (int q = 0; q < 8; ++q) sum[q] = __fadd_rn(sum[q], bits >> q & 1 ? -scale : scale);
}

KERNEL(THREADS)
rotation_blocks(const float* x, i64 n, const u8* flips, int inverse, float* out) {
    const i64 start = own_block() * ROTATED_BLOCK;
    const i64 first = start + lane() * 8;
    float y[8];
    for (int q = 0; q < 8; ++q) y[q] = first + q < n ? x[first + q] : 0.0f;
    if (start + ROTATED_BLOCK <= n) {  // A last block that is not whole is only copied.
        if (!inverse) flip(y, flips);
        hadamard(y);
        if (inverse) flip(y, flips);
    }
    for (int q = 0; q < 8; ++q)
        if (first + q < n) out[first + q] = y[q];
}

KERNEL(THREADS)
rotation_encode(const float* x, i64 n, const u8* flips, float* sent, u8* bits, unsigned short* scales) {
    const i64 blocks = (n + ROTATED_BLOCK - 1) / ROTATED_BLOCK;
    if (own_block() >= blocks) return;
    float y[8];
    float abs_sum = 0.0f;
    float square_sum = 0.0f;
    float decoded[8] = {};
    for (int q = 0; q < 8; ++q) {
        const i64 i = (lane() * 8 + q) * blocks + own_block();
        y[q] = i < n ? __fsub_rn(x[i], sent[i]) : 0.0f;
    }
    flip(y, flips);
    hadamard(y);
    u32 signs = 0;
    for (int q = 0; q < 8; ++q) {
        signs |= __float_as_uint(y[q]) >> 31 << q;
        abs_sum = __fadd_rn(abs_sum, fabsf(y[q]));
        square_sum = __fadd_rn(square_sum, __fmul_rn(y[q], y[q]));
    }
    abs_sum = warp_sum(abs_sum);
    square_sum = warp_sum(square_sum);
    // The scale is sum(y^2) / sum(|y|), truncated to bf16. The smallest normal float keeps a zero block from 0 / 0.
    const float tiny = __uint_as_float(1u << 23);
    const u32 scale = __float_as_uint(__fdiv_rn(square_sum, abs_sum < tiny ? tiny : abs_sum)) >> 16;
    bits[own_block() * 32 + lane()] = (u8)signs;
    if (lane() == 0) scales[own_block()] = (unsigned short)scale;
    add_signs(decoded, signs, scale);
    add_dealt(decoded, flips, blocks, n, sent);
}

KERNEL(THREADS)
rotation_add(const u8* rows, const unsigned short* scales, i64 m, const u8* flips, i64 n, float* out) {
    const i64 blocks = (n + ROTATED_BLOCK - 1) / ROTATED_BLOCK;
    if (own_block() >= blocks) return;
    float sum[8] = {};
    for (i64 block = own_block(); block < m * blocks; block += blocks)
        add_signs(sum, rows[block * 32 + lane()], scales[block]);
    add_dealt(sum, flips, blocks, n, out);
}
