// Index coding: LEB128 gaps (7 bits per byte) and bitmasks of n bits.
//
//   gaps_encode   reads 4 B and writes 1 to 5 B per index
//   gaps_decode   reads the code and writes 4 B per index; gaps_finish then reports any error
//   mask_encode   4 B per index + n / 8; the caller zeroes the mask
//   mask_decode   n / 8 + 4 B per index
#include "common.cuh"

DEVICE u32 gap_before(const int* indices, i64 j) {
    return (u32)((i64)indices[j] - (j ? (i64)indices[j - 1] : -1) - 1);
}

// Returns the bytes of a gap's code: its 32 - clz bits divided by 7, rounded up.
DEVICE u32 bytes_of(u32 gap) { return gap ? (38 - __clz(gap)) / 7 : 1; }

// A thread encodes QUADS gaps. A prefix sum of their lengths, over all blocks, gives each one's first byte.
KERNEL(THREADS)
gaps_encode(const int* indices, i64 k, u8* out, u32* tickets, u64* states, u64* status) {
    __shared__ Ordered shared;
    const i64 base = (i64)take_ticket(tickets, shared) * THREADS * QUADS;
    u32 gaps[QUADS], before[QUADS];
#pragma unroll
    for (int r = 0; r < QUADS; ++r) {
        const i64 j = base + r * THREADS + threadIdx.x;
        gaps[r] = j < k ? gap_before(indices, j) : 0;
        before[r] = j < k ? pair(bytes_of(gaps[r]), 0) : 0;
    }
    number<QUADS>(before, states, shared);
#pragma unroll
    for (int r = 0; r < QUADS; ++r) {
        if (base + r * THREADS + threadIdx.x >= k) continue;
        u8* p = out + first_of(shared.before + widen(before[r]));
        u32 rest = gaps[r];
        for (; rest >= 0x80; rest >>= 7) *p++ = (u8)((rest & 0x7F) | 0x80);
        *p = (u8)rest;
    }
    if (threadIdx.x == 0 && base + THREADS * QUADS >= k) status[RESULT] = first_of(shared.before + shared.total);
}

struct Gaps {  // zero at the start of a call
    u64 first_error;  // the first error, as ~(2 * position + (1 if the gap is too long)); 0 if none
    u64 found;
    u32 tickets;
};
static_assert(sizeof(Gaps) == 24, "hpc_fl/compression/backends/cuda.py takes room for it");

// Decodes the gap whose last byte is at p. At most 4 continuation bytes precede it.
DEVICE u64 gap_ending_at(const u8* code, i64 p) {
    u64 gap = code[p];
    for (int d = 1; d <= 4 && p >= d && code[p - d] & 0x80; ++d) gap = gap << 7 | (code[p - d] & 0x7F);
    return gap;
}

// Returns whether byte p is the fifth continuation byte in a row.
DEVICE bool too_long_at(const u8* code, i64 p) {
    for (int d = 0; d <= 4; ++d)
        if (p < d || !(code[p - d] & 0x80)) return false;
    return true;
}

// Returns the exclusive prefix sum of ``own`` over the block, and writes the block's sum to ``total``.
DEVICE u64 block_scan(u64 own, u64* sums, u64& total) {
    const u64 inclusive = warp_scan(own);
    if (lane() == 31) sums[warp()] = inclusive;
    __syncthreads();
    u64 before = inclusive - own;
    total = 0;
    for (int w = 0; w < WARPS; ++w) {
        if (w < warp()) before += sums[w];
        total += sums[w];
    }
    __syncthreads();
    return before;
}

// Each thread reads 4 bytes. Counting gap ends gives each output position, and summing gap + 1 gives its index.
KERNEL(THREADS)
gaps_decode(const u8* code, i64 size, i64 n, i64 k, int* indices, Gaps* gaps, u64* counts, u64* sums) {
    __shared__ Ordered shared;
    __shared__ u64 partial[WARPS];
    __shared__ u64 bases[2];
    const u32 tile = take_ticket(&gaps->tickets, shared);
    const i64 base = (i64)tile * THREADS * 4;
    const i64 start = base + threadIdx.x * 4;
    // steps[q] is gap + 1 if the thread's byte q ends a gap, and otherwise 0.
    u64 steps[4];
    u64 ends = 0;
    u64 sum = 0;
    u64 tile_ends;
    u64 tile_sum;
#pragma unroll
    for (int q = 0; q < 4; ++q) {
        const i64 p = start + q;
        steps[q] = 0;
        if (p >= size) continue;
        if (code[p] < 0x80)  // clamped: any index past n is an error, and sums stay small
            steps[q] = min(gap_ending_at(code, p) + 1, 1ull << 31);
        else if (too_long_at(code, p))
            atomicMax(&gaps->first_error, ~((u64)p * 2 + 1));
        ends += steps[q] != 0;
        sum += steps[q];
    }
    u64 place = block_scan(ends, partial, tile_ends);
    u64 index = block_scan(sum, partial, tile_sum);
    if (warp() == 0) {
        const u64 ends_before = look_back(counts, tile, tile_ends);
        const u64 sum_before = look_back(sums, tile, tile_sum);
        if (lane() == 0) {
            bases[0] = ends_before;
            bases[1] = sum_before;
        }
    }
    __syncthreads();
    place += bases[0];
    index += bases[1];
#pragma unroll
    for (int q = 0; q < 4; ++q) {
        if (!steps[q]) continue;
        index += steps[q];
        if (place >= (u64)k || index > (u64)n)
            atomicMax(&gaps->first_error, ~((u64)(start + q) * 2));
        else
            indices[place] = (int)(index - 1);
        ++place;
    }
    if (threadIdx.x == 0 && base + THREADS * 4 >= size) gaps->found = bases[0] + tile_ends;
}

// One thread reports the earliest error of gaps_decode, or else a code that has too few gaps or ends inside one.
KERNEL(32)
gaps_finish(const u8* code, i64 size, i64 n, i64 k, const Gaps* gaps, u64* status) {
    if (threadIdx.x) return;
    if (gaps->first_error)
        note(status, ~gaps->first_error & 1 ? GAPS_LONG : GAPS_MANY, (u64)k, (u64)n);
    else if (gaps->found != (u64)k || (size && code[size - 1] & 0x80))
        note(status, GAPS_END, gaps->found, (u64)k);
}

// The thread with the first index of a mask byte writes the whole byte, so no two threads write to one byte.
KERNEL(THREADS)
mask_encode(const int* indices, i64 k, u8* mask, i64 nbytes) {
    const i64 j = (i64)blockIdx.x * THREADS + threadIdx.x;
    if (j >= k) return;
    const int byte = indices[j] >> 3;
    if (byte < 0 || byte >= nbytes || (j && indices[j - 1] >> 3 == byte)) return;
    u32 bits = 0;
    for (i64 i = j; i < k && i < j + 8 && indices[i] >> 3 == byte; ++i) bits |= 1u << (indices[i] & 7);
    mask[byte] = (u8)bits;
}

// A thread reads QUADS words of the mask. A prefix sum of their set bits gives each word's place in `indices`.
KERNEL(THREADS)
mask_decode(const u8* mask, i64 nbytes, i64 n, i64 k, int* indices, u32* tickets, u64* states, u64* status) {
    __shared__ Ordered shared;
    const i64 base = (i64)take_ticket(tickets, shared) * THREADS * QUADS * 4;
    u32 words[QUADS], before[QUADS];
#pragma unroll
    for (int r = 0; r < QUADS; ++r) {
        const i64 byte = base + (r * THREADS + threadIdx.x) * 4;
        words[r] = byte < nbytes ? load_word(mask + byte, nbytes - byte) : 0;
        before[r] = pair(__popc(words[r]), 0);
    }
    number<QUADS>(before, states, shared);
#pragma unroll
    for (int r = 0; r < QUADS; ++r) {
        const i64 first = (base + (r * THREADS + threadIdx.x) * 4) * 8;
        u64 place = first_of(shared.before + widen(before[r]));
        for (u32 word = words[r]; word && place < (u64)k; word &= word - 1)
            indices[place++] = (int)(first + __ffs(word) - 1);
    }
    // The first thread of the last tile knows the total, and validates it.
    if (threadIdx.x || base + THREADS * QUADS * 4 < nbytes) return;
    const u64 set_bits = first_of(shared.before + shared.total);
    const bool has_bit_past_end = n % 8 && mask[nbytes - 1] >> n % 8;
    if (set_bits != (u64)k || has_bit_past_end) note(status, MASK_BITS, set_bits, (u64)k | (u64)n << 32);
}
