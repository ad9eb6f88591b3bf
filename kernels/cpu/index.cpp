// Index coding: ascending indices as LEB128 gaps (7 bits per byte), or as a bitmask.
#include <algorithm>
#include <cstring>

#include "kernels.h"

// Returns the number of bytes written.
int64_t encode_gaps(const Run&, Array<const int32_t> indices, Array<uint8_t> out) {
    require(out.size == 5 * indices.size);
    uint8_t* next = out.data;
    int64_t last = -1;
    for (int64_t j = 0; j < indices.size; ++j) {
        const int32_t index = indices.data[j];
        if (index <= last) throw Refused{DESCENDING};
        uint64_t gap = static_cast<uint64_t>(index - last - 1);
        last = index;
        for (; gap >= 0x80; gap >>= 7) *next++ = static_cast<uint8_t>(gap | 0x80);
        *next++ = static_cast<uint8_t>(gap);
    }
    return next - out.data;
}

void decode_gaps(const Run&, Array<const uint8_t> code, int64_t n, Array<int32_t> indices) {
    const int64_t k = indices.size;
    require(n >= 0);
    int64_t last = -1;
    int64_t count = 0;
    for (int64_t i = 0; i < code.size;) {
        uint64_t gap = 0;
        for (int shift = 0;; shift += 7) {
            if (shift > 28) throw Refused{GAPS_LONG};
            if (i == code.size) throw Refused{GAPS_END, count, k};
            const uint8_t byte = code.data[i++];
            gap |= static_cast<uint64_t>(byte & 0x7f) << shift;
            if (byte < 0x80) break;
        }
        last += static_cast<int64_t>(gap) + 1;
        if (count == k || last >= n) throw Refused{GAPS_MANY, k, n};
        indices.data[count++] = static_cast<int32_t>(last);
    }
    if (count < k) throw Refused{GAPS_END, count, k};
}

void encode_mask(const Run&, Array<const int32_t> indices, Array<uint8_t> mask) {
    std::fill_n(mask.data, mask.size, uint8_t{0});
    for (int64_t j = 0; j < indices.size; ++j) {
        const int32_t index = indices.data[j];
        if (index < 0 || index / 8 >= mask.size) throw Refused{BEYOND_MASK, mask.size};
        mask.data[index / 8] |= static_cast<uint8_t>(1 << index % 8);
    }
}

// Counts all set bits, even beyond the capacity of `indices`, so that the error reports the true number.
void decode_mask(const Run&, Array<const uint8_t> mask, int64_t n, Array<int32_t> indices) {
    const int64_t k = indices.size;
    require(n >= 0 && mask.size == n / 8 + (n % 8 != 0));
    int64_t count = 0;
    int64_t last = -1;
    for (int64_t i = 0; i < mask.size; i += 8) {
        uint64_t word = 0;
        std::memcpy(&word, mask.data + i, static_cast<size_t>(std::min<int64_t>(mask.size - i, 8)));
        // Visit the set bits from the lowest on. word & (word - 1) clears that bit.
        for (; word; word &= word - 1, ++count) {
            last = 8 * i + __builtin_ctzll(word);
            if (count < k) indices.data[count] = static_cast<int32_t>(last);
        }
    }
    if (count != k || last >= n) throw Refused{MASK_BITS, count, k, n};
}
