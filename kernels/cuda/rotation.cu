// Random rotations of blocks of 256 elements. hpc_fl/compression/backends/rotation.py defines the arithmetic.
//
//   rotation_blocks  8 B an element
//   rotation_encode  12.13 B
//   rotation_add     8 + m / 8 B, for m rows
//
// A warp holds one block at a time, and a lane 8 of its elements. Where the elements are dealt out to the blocks, the
// buffer is a matrix of 256 rows with a block in each column. A thread block then takes a tile of 32 columns, which it
// reads and writes by rows, for coalesced accesses, and transposes in shared memory.
#include "common.cuh"

constexpr int ROTATED_BLOCK = 256;
constexpr int COLUMNS = 32;                       // of a tile
constexpr int WARP_ROWS = ROTATED_BLOCK / WARPS;  // the rows that a warp reads and writes, with a column in each lane

// Returns the place in a tile of a column's element in row 8 * group + q. Each group of rows is shifted by one more
// bank, so that neither a row's nor a column's accesses conflict.
DEVICE int tile_place(int group, int q, int column) { return (8 * group + q) * COLUMNS + (column + group) % 32u; }

// Returns the place in a tile of the thread's j-th dealt element.
DEVICE int dealt_place(int j) { return tile_place(warp() * (WARP_ROWS / 8) + j / 8, j % 8, lane()); }

// Returns the block that a column of the thread block's tile holds.
DEVICE i64 block_of(int column) { return (i64)blockIdx.x * COLUMNS + column; }

// The elements that a thread reads and writes: `count` of them from index `first` on, `stride` apart.
struct Dealt {
    i64 first;
    i64 stride;
    int count;
};

DEVICE Dealt dealt_to_thread(i64 blocks, i64 n) {
    const i64 first = warp() * WARP_ROWS * blocks + block_of(lane());
    if (block_of(lane()) >= blocks || first >= n) return {0, blocks, 0};
    if (first + (WARP_ROWS - 1) * blocks < n) return {first, blocks, WARP_ROWS};
    return {first, blocks, (int)((n - 1 - first) / blocks) + 1};
}

DEVICE void load_dealt(const float* p, Dealt dealt, float (&x)[WARP_ROWS]) {
    p += dealt.first;
#pragma unroll
    for (int j = 0; j < WARP_ROWS; ++j, p += dealt.stride) x[j] = j < dealt.count ? *p : 0.0f;
}

// Rotates the warp's block back, into a column of the tile.
DEVICE void rotate_back(float (&y)[8], const u8* flips, int column, float* tile) {
    hadamard(y);
    flip(y, flips);
    for (int q = 0; q < 8; ++q) tile[tile_place(lane(), q, column)] = y[q];
}

// Writes the tile plus the elements that load_dealt has read from `out`. The whole thread block must call this.
DEVICE void add_tile(const float* tile, const float (&before)[WARP_ROWS], Dealt dealt, float* out) {
    __syncthreads();  // wait for the other warps' columns
    // The shuffle changes nothing, but stops the compiler from keeping all the loads' addresses in registers.
    const i64 stride = __shfl_sync(ALL, dealt.stride, 0);
    out += dealt.first;
#pragma unroll
    for (int j = 0; j < WARP_ROWS; ++j, out += stride) {
        const float sum = __fadd_rn(before[j], tile[dealt_place(j)]);
        if (j < dealt.count) *out = sum;
    }
}

// Adds a bf16 scale to each of a lane's 8 elements, negated where the element's bit is set.
DEVICE void add_signs(float (&sum)[8], u32 bits, u32 scale_bits) {
    const float scale = __uint_as_float(scale_bits << 16);
    for (int q = 0; q < 8; ++q) sum[q] = __fadd_rn(sum[q], bits >> q & 1 ? -scale : scale);
}

KERNEL(THREADS)
rotation_blocks(const float* x, i64 n, const u8* flips, int inverse, float* out) {
    const i64 start = ((i64)blockIdx.x * WARPS + warp()) * ROTATED_BLOCK;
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

// Writes the signs and the scale of a column of the tile, and replaces the column by what a receiver decodes.
DEVICE void encode_column(float* tile, int column, const u8* flips, u8* bits, unsigned short* scales) {
    float y[8];
    float abs_sum = 0.0f;
    float square_sum = 0.0f;
    float decoded[8] = {};
    for (int q = 0; q < 8; ++q) y[q] = tile[tile_place(lane(), q, column)];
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
    bits[block_of(column) * 32 + lane()] = (u8)signs;
    if (lane() == 0) scales[block_of(column)] = (unsigned short)scale;
    add_signs(decoded, signs, scale);
    rotate_back(decoded, flips, column, tile);
}

KERNEL(THREADS_TIMES_3)
rotation_encode(const float* x, i64 n, const u8* flips, float* sent, u8* bits, unsigned short* scales) {
    __shared__ float tile[ROTATED_BLOCK * COLUMNS];
    const i64 blocks = (n + ROTATED_BLOCK - 1) / ROTATED_BLOCK;
    const Dealt dealt = dealt_to_thread(blocks, n);
    float target[WARP_ROWS];
    float before[WARP_ROWS];
    load_dealt(x, dealt, target);
    load_dealt(sent, dealt, before);
#pragma unroll
    for (int j = 0; j < WARP_ROWS; ++j) tile[dealt_place(j)] = __fsub_rn(target[j], before[j]);
    __syncthreads();  // wait for the other warps' rows
#pragma unroll 1
    for (int column = warp(); column < COLUMNS && block_of(column) < blocks; column += WARPS)
        encode_column(tile, column, flips, bits, scales);
    add_tile(tile, before, dealt, sent);
}

KERNEL(THREADS_TIMES_3)
rotation_add(const u8* rows, const unsigned short* scales, i64 m, const u8* flips, i64 n, float* out) {
    __shared__ float tile[ROTATED_BLOCK * COLUMNS];
    const i64 blocks = (n + ROTATED_BLOCK - 1) / ROTATED_BLOCK;
    const Dealt dealt = dealt_to_thread(blocks, n);
    float before[WARP_ROWS];
    load_dealt(out, dealt, before);  // in flight during the rotations
#pragma unroll 1
    for (int column = warp(); column < COLUMNS && block_of(column) < blocks; column += WARPS) {
        float sum[8] = {};
#pragma unroll 2
        for (i64 row = 0; row < m; ++row) {
            const i64 block = row * blocks + block_of(column);
            add_signs(sum, rows[block * 32 + lane()], scales[block]);
        }
        rotate_back(sum, flips, column, tile);
    }
    add_tile(tile, before, dealt, out);
}
