// Rotated 1-bit, as a part of rounding.inl, which explains the types. encode_rotated_signs is the kernel of `onebit`.

// Eight floats for each byte of signs, in which a set bit means negative.
struct ByteTables {
    alignas(32) ByteTable signs{};        // -1 or 1 for each bit
    alignas(32) ByteTable transformed{};  // the Hadamard transform of those eight

    constexpr ByteTables() {
        for (int byte = 0; byte < 256; ++byte)
            for (int bit = 0; bit < 8; ++bit) {
                const float sign = signs[byte][bit] = byte >> bit & 1 ? -1 : 1;
                for (int i = 0; i < 8; ++i) transformed[byte][i] += __builtin_parity(i & bit) ? -sign : sign;
            }
    }
};
constexpr ByteTables BYTES;

// Adds the magnitudes of every `step`-th vector, in the order of adding the second half to the first again and again.
template <int step = 1>
[[gnu::always_inline]] inline F magnitudes_by_halves(const F* x) {
    if constexpr (step == VECTORS)
        return float_of(magnitude(*x));
    else
        return magnitudes_by_halves<2 * step>(x) + magnitudes_by_halves<2 * step>(x + step);
}

// Writes a rotated block's 256 signs, and its mean magnitude as bf16. Returns the bits of that mean as float32.
[[gnu::always_inline]] inline uint32_t pack_signs(const F (&x)[VECTORS], uint8_t* codes, uint16_t* scale_bits) {
#pragma GCC unroll 4
    for (int i = 0; i < ROTATED_BLOCK; i += 64) {
        const uint64_t word = negative_word(x + i / W);
        __builtin_memcpy(codes + i / 8, &word, sizeof word);
    }
    F sum = magnitudes_by_halves(x);
#pragma GCC unroll 4
    for (int distance = W / 2; distance; distance /= 2) sum += exchanged(sum, distance);
    const uint32_t mean = key_of(sum[0] * (1.0f / ROTATED_BLOCK));
    *scale_bits = mean < LEAST_SENT ? 0 : static_cast<uint16_t>((mean + 0x8000) >> 16);
    return mean;
}

// Prefetches for the vector i of a block. These calls stand among a transform's arithmetic,
// because a whole block's prefetches at once would fill the processor's queue, and stall it.
[[gnu::always_inline]] inline void prefetch_vector(const float* block, int i) {
    if (i * W % LINE == 0) prefetch(block + i * W);
}

// Writes the block that signs and a scale stand for, rotated back, and prefetches for `out`. The signs' transform has
// integers up to 256, and a bf16 scale has 8 bits, so nothing is rounded. A table can therefore replace three of the
// transform's eight stages.
[[gnu::always_inline]] inline void unpack_signs(F (&x)[VECTORS], const uint8_t* codes, uint16_t scale_bits,
                                                const Factors& factors, const float* out) {
    hadamard<8>(x, [&](int i) __attribute__((always_inline)) {
        prefetch_vector(out, i);
        return look_up(BYTES.transformed, codes, i);
    });
    const F scale = F{} + float_of(uint32_t{scale_bits} << 16);
#pragma GCC unroll 64
    for (int i = 0; i < VECTORS; ++i) x[i] = multiply_add(x[i], scale, F{}) * factors.of[i];  // Adding 0 removes -0.
}

// Encodes g + e in whole blocks, and writes what that loses to `residual`. Returns the largest mean magnitude.
template <bool has_e>
uint32_t encode_rotated_signs(const float* g, const float* e, float* residual, int64_t n, int /* width */,
                              uint8_t* codes, uint16_t* scales, const Factors& factors) {
    uint32_t highest = 0;
    for (int64_t at = 0; at < n && highest < ROUNDING_LIMIT; at += ROTATED_BLOCK) {
        // 1. Add the residual, and rotate.
        F total[VECTORS], x[VECTORS];
        hadamard(x, [&](int i) __attribute__((always_inline)) {
            prefetch_vector(g + at, i);
            total[i] = load(g + at + i * W);
            if (has_e) {
                prefetch_vector(e + at, i);
                total[i] += load(e + at + i * W);
            }
            return total[i] * factors.of[i];
        });
        // 2. Keep the signs and one scale.
        const uint32_t mean = pack_signs(x, codes + at / 8, scales + at / ROTATED_BLOCK);
        highest = mean > highest ? mean : highest;
        if (!residual) continue;
        // 3. The new residual is the difference from what a receiver decodes.
        unpack_signs(x, codes + at / 8, scales[at / ROTATED_BLOCK], factors, residual + at);
#pragma GCC unroll 64
        for (int i = 0; i < VECTORS; ++i) store(residual + at + i * W, total[i] - x[i]);
    }
    return highest;
}

// Writes the weighted sum of all rows' signs in one block to `sum`, which is still rotated. Prefetches for `base`.
[[gnu::always_inline]] inline void add_rows(F (&sum)[VECTORS], const RoundedTerms& terms, int64_t block,
                                            const float* base) {
    constexpr int HELD = 8;  // the vectors that stay in registers for all rows
#pragma GCC unroll 4
    for (int first = 0; first < VECTORS; first += HELD) {
        F part[HELD] = {};
        for (int64_t row = 0, at = block; row < terms.count; ++row, at += terms.blocks) {
            const float share = terms.shares ? terms.shares[row] : 1;
            const F step = F{} + float_of(uint32_t{terms.scales[at]} << 16) * share;
            const uint8_t* const codes = terms.codes + (at * ROTATED_BLOCK + first * W) / 8;
#pragma GCC unroll 8
            for (int i = 0; i < HELD; ++i) part[i] = multiply_add(look_up(BYTES.signs, codes, i), step, part[i]);
        }
#pragma GCC unroll 8
        for (int i = 0; i < HELD; ++i) {
            prefetch_vector(base, first + i);
            sum[first + i] = part[i];
        }
    }
}

// The form of sum_whole for 1 bit. An owner sums the ranks' rows before it rotates back, and so transforms only once.
void sum_rotated_signs(const RoundedTerms& given, int64_t first, int64_t n, const float* base, float* out,
                       bool /* streams */) {
    const RoundedTerms terms = given;  // a copy that no store can alias
    const Factors factors(terms.key);
    const bool only_decodes = terms.count == 1 && !terms.shares && terms.factor == 1 && !base;
    for (int64_t at = 0, block = first / ROTATED_BLOCK; at < n; at += ROTATED_BLOCK, ++block) {
        F x[VECTORS];
        if (only_decodes) {
            unpack_signs(x, terms.codes + block * (ROTATED_BLOCK / 8), terms.scales[block], factors, out + at);
#pragma GCC unroll 64
            for (int i = 0; i < VECTORS; ++i) store(out + at + i * W, x[i]);
            continue;
        }
        add_rows(x, terms, block, (base ? base : out) + at);
        hadamard(x, [&](int i) __attribute__((always_inline)) {
            prefetch_vector(out + at, i);
            return x[i];
        });
#pragma GCC unroll 64
        for (int i = 0; i < VECTORS; ++i) {
            const F sum = x[i] * factors.of[i] * terms.factor;
            store(out + at + i * W, base ? load(base + at + i * W) * terms.weight + sum : sum);
        }
    }
}
