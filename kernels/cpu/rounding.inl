// The part of blocks.inl that rounds to the nearest level. With 1 or 2 bits, each block of 256 elements is first
// rotated: multiplied by random signs, and then by the Hadamard matrix. rotated_signs.inl has the 1-bit form.
// hpc_fl/compression/backends/rounding.py has the formulas, and quantize.inl the layout of the codes.
//
//   W        the lanes of a vector: 16 with AVX-512, 8 with AVX2, and otherwise 4
//   F, I, U  a vector of W floats, signed integers or unsigned integers
//   g, e     the input, and the error-feedback residual that is added to it, which may be null
namespace {

constexpr uint32_t LEAST_SENT = (127 - 100) << 23;  // the bits of 2^-100
constexpr int VECTORS = ROTATED_BLOCK / W;          // in a rotated block

// The factors of the rotation: the signs of a key, divided by 16.
struct Factors {
    F of[VECTORS];

    explicit Factors(uint32_t key) {
        // 256 random bits, one for each element's sign. A hash of the key changes them in each round.
        constexpr uint32_t FLIPS[] = {0x5A3C96E1, 0xC4F0279B, 0x1DB8E653, 0x8E71A3CD,
                                      0x63D52B8A, 0xB92C7416, 0x2F49D0B7, 0xE6835D2C};
        for (int i = 0; i < ROTATED_BLOCK; i += W) {
            const uint32_t fixed = FLIPS[i / 32];
            const uint32_t product = key * fixed;
            const uint32_t mixed = (product ^ product >> 16) * FLIPS[0];
            of[i / W] = flipped(F{} + 0.0625f, (fixed ^ mixed ^ mixed >> 16) >> i % 32);
        }
    }
};

inline uint32_t bits_of(float x) {
    uint32_t bits;
    __builtin_memcpy(&bits, &x, 4);
    return bits;
}

inline float float_of(uint32_t bits) {
    float x;
    __builtin_memcpy(&x, &bits, 4);
    return x;
}

inline I lane_numbers() {
    I lane;
    for (int i = 0; i < W; ++i) lane[i] = i;
    return lane;
}

// Exchanges the lanes whose numbers differ in the bit `distance`.
template <typename Vector>
inline Vector exchanged(Vector x, int distance) {
#if defined(__clang__)  // It lacks GCC's shuffle by a vector.
    Vector result;
    for (int i = 0; i < W; ++i) result[i] = x[i ^ distance];
    return result;
#else
    return __builtin_shuffle(x, lane_numbers() ^ distance);
#endif
}

inline I plus(I a, I b) { return a + b; }

// Reduces all lanes of x to one value with `combine`.
template <I (*combine)(I, I)>
inline int32_t across_lanes(I x) {
#pragma GCC unroll 4
    for (int distance = W / 2; distance; distance /= 2) x = combine(x, exchanged(x, distance));
    return x[0];
}

// Returns the bits of the largest magnitude.
template <int count>
inline uint32_t top_of(const F (&x)[count]) {
    I top = magnitude(x[0]);
    for (int i = 1; i < count; ++i) top = larger(top, magnitude(x[i]));
    return static_cast<uint32_t>(across_lanes<larger>(top));
}

// Writes the unnormalised Hadamard transform of the vectors input(i) to x[first..first + count). Groups of `done`
// elements are transformed already. The recursion keeps most butterflies in registers.
template <int done = 1, int count = VECTORS, int first = 0, typename Input>
[[gnu::always_inline]] inline void hadamard(F* x, const Input& input) {
    if constexpr (count == 1) {
        F vector = input(first);
#pragma GCC unroll 4
        for (int distance = done; distance < W; distance *= 2) {
            // Of two lanes `distance` apart, the lower gets lower + upper, and the upper gets lower - upper.
            const F signs = (lane_numbers() & distance) != 0 ? F{} - 1 : F{} + 1;
            vector = multiply_add(vector, signs, exchanged(vector, distance));
        }
        x[first] = vector;
    } else {
        hadamard<done, count / 2, first>(x, input);
        hadamard<done, count / 2, first + count / 2>(x, input);
        if (count * W <= done) return;
#pragma GCC unroll 32
        for (int i = first; i < first + count / 2; ++i) {
            const F low = x[i];
            const F high = x[i + count / 2];
            x[i] = low + high;
            x[i + count / 2] = low - high;
        }
    }
}

[[gnu::always_inline]] inline void hadamard(F* x) {
    hadamard(x, [&](int i) __attribute__((always_inline)) { return x[i]; });
}

[[gnu::always_inline]] inline void rotate(F (&x)[VECTORS], const Factors& factors) {
#pragma GCC unroll 32
    for (int i = 0; i < VECTORS; ++i) x[i] *= factors.of[i];
    hadamard(x);
}

[[gnu::always_inline]] inline void rotate_back(F (&x)[VECTORS], const Factors& factors) {
    hadamard(x);
#pragma GCC unroll 32
    for (int i = 0; i < VECTORS; ++i) x[i] *= factors.of[i];
}

// Writes the codes of a TURN, given their narrowed levels and the elements whose signs they take.
inline void write_codes(Codes levels, const F* x, int width, uint8_t* codes) {
    const Codes bytes = signed_codes(levels, x, width);
    if (width == 4) {
        const Packed packed = pack_fours(bytes);
        __builtin_memcpy(codes, &packed, sizeof packed);
    } else if (width == 8) {
        const Codes ordered = in_order(bytes);
        __builtin_memcpy(codes, &ordered, sizeof ordered);
    } else if (width == 2) {
        typedef uint8_t Quarters __attribute__((vector_size(W)));
        // Each code sits in 4 bits. Two merges of neighbours leave four codes in a byte.
        const Shorts spaced = (Shorts)pack_fours(bytes);
        const Shorts pairs = (spaced | spaced >> 2) & 0x0f0f;
        const Quarters packed = __builtin_convertvector(pairs | pairs >> 4, Quarters);
        __builtin_memcpy(codes, &packed, sizeof packed);
    } else
        pack(bytes, width, codes, codes + TURN / 8 * width);
}

// Returns the magnitudes of signed bytes. It negates them as unsigned ones, because a refused block may hold -128.
template <typename = Replaceable>
inline Codes byte_magnitudes(Codes x) {
    const Codes negated = -x;
    return x < negated ? x : negated;
}

// Encodes the block x with evenly spaced levels up to the magnitude `top`, and overwrites it with its decoded values.
// The levels have the elements' signs, so that a level of 0 decodes to the +0 that a receiver's sum has.
[[gnu::always_inline]] inline void round_evenly(F (&x)[NEAREST_BLOCK / W], uint32_t top, int width, uint8_t* codes,
                                                uint16_t* scale_bits) {
    constexpr int count = NEAREST_BLOCK / W;
    float scale = 0, inverse = 0;
    if (top >= LEAST_SENT) {
        // The scale is top divided by the highest level, rounded up to bf16.
        scale = float_of((bits_of(float_of(top) / static_cast<float>((1 << (width - 1)) - 1)) + 0xffff) & ~0xffffu);
        inverse = 1 / scale;
    }
    *scale_bits = static_cast<uint16_t>(bits_of(scale) >> 16);
#pragma GCC unroll 4
    for (int first = 0; first < count; first += 4) {
        F* const turn = x + first;
        I q[4];
        for (int i = 0; i < 4; ++i)
            q[i] = __builtin_convertvector(turn[i] * inverse + with_sign(F{} + 0.5f, turn[i]), I);
        write_codes(byte_magnitudes(narrow(q)), turn, width, codes + first * W / 8 * width);
        for (int i = 0; i < 4; ++i) turn[i] = __builtin_convertvector(q[i], F) * scale;
    }
}

// Calls round_evenly with the block's largest magnitude, and returns the bits of that.
inline uint32_t round_block(F (&x)[NEAREST_BLOCK / W], int width, uint8_t* codes, uint16_t* scale_bits) {
    const uint32_t top = top_of(x);
    round_evenly(x, top, width, codes, scale_bits);
    return top;
}

// Encodes a rotated block with four levels, and overwrites it with its decoded values. Returns its largest magnitude.
[[gnu::always_inline]] inline uint32_t round_to_two_bits(F (&x)[VECTORS], uint8_t* codes,
                                                         uint16_t* scale_bits) {
    constexpr int count = VECTORS;
    const uint32_t top = top_of(x);
    if (top >= ROUNDING_LIMIT) return top;
    I levels[count] = {};  // in each lane, 0 for the magnitude `scale` and 1 for three times that
    float scale = 0;
    if (top >= LEAST_SENT) {
        // With magnitudes as integers up to 2047, the sums are exact, and so do not depend on W.
        const float inverse = 2047 / float_of(top);
        I sizes[count];
        I squares{};
        I dot{};
        I outer_count{};
        for (int i = 0; i < count; ++i) {
            sizes[i] = __builtin_convertvector(float_of(magnitude(x[i])) * inverse + 0.5f, I);
            squares += sizes[i] * sizes[i];
        }
        const int32_t sum_of_squares = across_lanes<plus>(squares);
        const int32_t mean_square = (sum_of_squares + ROTATED_BLOCK - 1) / ROTATED_BLOCK;
        for (int i = 0; i < count; ++i) {
            const I reaches = sizes[i] * sizes[i] >= mean_square;
            levels[i] = reaches & 1;
            dot += sizes[i] + (reaches & (sizes[i] + sizes[i]));
            outer_count += levels[i];
        }
        // The scale is the unbiased one, capped at 1.5 times the least-squares one, and rounded to the nearest bf16.
        const float dot_product = static_cast<float>(across_lanes<plus>(dot));
        const float unbiased = static_cast<float>(sum_of_squares) / dot_product;
        const float cap =
            1.5f * (dot_product / static_cast<float>(ROTATED_BLOCK + 8 * across_lanes<plus>(outer_count)));
        scale = float_of((bits_of((unbiased < cap ? unbiased : cap) * (float_of(top) / 2047)) + 0x8000) & ~0xffffu);
    }
    *scale_bits = static_cast<uint16_t>(bits_of(scale) >> 16);
    for (int i = 0; i < count; i += 4) write_codes(narrow(levels + i), x + i, 2, codes + i * W / 4);
    for (int i = 0; i < count; ++i) x[i] = with_sign(levels[i] != 0 ? F{} + 3 * scale : F{} + scale, x[i]) + 0.0f;
    return top;
}

// Encodes g + e in whole blocks of `size`, writes what that loses to `residual`, and returns the largest magnitude.
// A `fixed` width other than 0 lets the compiler drop the other ways to pack.
template <int size, int fixed>
uint32_t round_whole(const float* g, const float* e, float* residual, int64_t n, int given, uint8_t* codes,
                     uint16_t* scales, const Factors& factors) {
    const int width = fixed ? fixed : given;
    uint32_t highest = 0;
    for (int64_t at = 0; at < n && highest < ROUNDING_LIMIT; at += size) {
        F total[size / W], x[size / W];
        for (int i = 0; i < size; i += LINE) {
            prefetch(g + at + i);
            if (e) prefetch(e + at + i);
        }
        for (int i = 0; i < size / W; ++i)
            x[i] = total[i] = e ? load(g + at + i * W) + load(e + at + i * W) : load(g + at + i * W);
        uint32_t top;
        if constexpr (size == ROTATED_BLOCK) {
            rotate(x, factors);
            top = round_to_two_bits(x, codes + at / 4, scales + at / size);
            if (residual) rotate_back(x, factors);
        } else
            top = round_block(x, width, codes + at / 8 * width, scales + at / size);
        highest = top > highest ? top : highest;
        if (residual)
            for (int i = 0; i < size / W; ++i) store(residual + at + i * W, total[i] - x[i]);
    }
    return highest;
}

#include "geometric_levels.inl"
#include "rotated_signs.inl"

uint32_t round_nearest(const float* g, const float* e, float* residual, int64_t n, int width, bool adaptive,
                       uint32_t key, uint8_t* codes, uint16_t* scales) {
    const Factors factors(key);
    const auto encode_signs = e ? encode_rotated_signs<true> : encode_rotated_signs<false>;
    const auto encode_whole = [&](auto... given) {
        return width == 1               ? encode_signs(given..., factors)
               : width == 2             ? round_whole<ROTATED_BLOCK, 2>(given..., factors)
               : width == 4 && adaptive ? round_adaptive<4>(given...)
               : width == 4             ? round_whole<NEAREST_BLOCK, 4>(given..., factors)
               : width == 8 && adaptive ? round_adaptive<8>(given...)
                                        : round_whole<NEAREST_BLOCK, 0>(given..., factors);
    };
    const int64_t size = rounding_block(width);
    const int64_t rest = n % size;
    const int64_t done = n - rest;
    const uint32_t top = encode_whole(g, e, residual, done, width, codes, scales);
    if (!rest || top >= ROUNDING_LIMIT) return top;

    // Pad the last block with zeros.
    float last[ROTATED_BLOCK] = {}, last_e[ROTATED_BLOCK] = {};
    __builtin_memcpy(last, g + done, rest * 4);
    if (e) __builtin_memcpy(last_e, e + done, rest * 4);
    const uint32_t last_top =
        encode_whole(last, e ? last_e : nullptr, last, size, width, codes + done / 8 * width, scales + done / size);
    if (residual) __builtin_memcpy(residual + done, last, rest * 4);
    return last_top > top ? last_top : top;
}

// Adds a block's values times `share` to `sum`. It may read any byte from `codes` up to `end`.
[[gnu::always_inline]] inline void add_levels(F (&sum)[NEAREST_BLOCK / W], const uint8_t* codes, const uint8_t* end,
                                              int width, const Places (&places)[2], uint16_t scale, float share) {
    constexpr int READ = 16;  // bytes per load
    // An owner reads a row of each rank, which are more streams than the processor prefetches by itself.
    __builtin_prefetch(codes + 256);
    uint8_t padded[NEAREST_BLOCK + READ];
    // The last load would read past the end of the codes, so a block near it is copied first.
    if (const int bytes = NEAREST_BLOCK / 8 * width; end - codes < bytes + READ) {
        __builtin_memset(padded, 0, sizeof padded);
        codes = static_cast<const uint8_t*>(__builtin_memcpy(padded, codes, bytes));
    }
    const auto add_sizes = [&](auto size_of) __attribute__((always_inline)) {
#pragma GCC unroll 16
        for (int i = 0; i < NEAREST_BLOCK / W; ++i) {
            const Places& place = places[i * W % GROUP != 0];
            const I code = unpack(codes + i * W / GROUP * (GROUP / 8) * width, place.bytes, place.bits);
            const F size = size_of(code & ((1 << (width - 1)) - 1));
            sum[i] += float_of(bits_of(size) ^ ((I)((U)code << (32 - width)) & INT32_MIN));
        }
    };
    if (scale & GEOMETRIC && (width == 4 || width == 8)) {
        const GeometricLevels levels(scale, width);
        add_sizes([&](I q) { return levels.size_of(q) * share; });
    } else {
        const float step = float_of(uint32_t{scale} << 16) * share;
        add_sizes([&](I q) { return __builtin_convertvector(q, F) * step; });
    }
}

// Adds a rotated block of 2-bit codes times `share` to `sum`. The codes of a vector fit into one word, of which each
// lane shifts its own to the top.
[[gnu::always_inline]] inline void add_two_bits(F (&sum)[VECTORS], const uint8_t* codes, uint16_t scale, float share) {
    constexpr int width = 2;
    const float step = float_of(uint32_t{scale} << 16) * share;
#pragma GCC unroll 32
    for (int i = 0; i < VECTORS; ++i) {
        uint32_t word = 0;
        const int first = i * W * width;  // the vector's first bit
        __builtin_memcpy(&word, codes + first / 32 * 4, 4);
        const U code = (U{} + word) << (U)(32 - first % 32 - width * (lane_numbers() + 1));
        // Bit 31 of each lane is now its sign, and bit 30 its level.
        const F size = (I)(code << 1) < 0 ? F{} + 3 * step : F{} + step;
        sum[i] += float_of(bits_of(size) ^ ((I)code & INT32_MIN));
    }
}

// Writes n elements from `first` on, which are whole blocks. `base` and `out` point to the first of them.
// A `fixed` width other than 0 makes the shifts and masks constants.
template <int size, int fixed>
void sum_whole(const RoundedTerms& given, int64_t first, int64_t n, const float* base, float* out, bool streams) {
    const RoundedTerms terms = given;  // a copy that no store can alias
    const Factors factors(terms.key);
    const int width = fixed ? fixed : terms.width;
    const int bytes = size / 8 * width;
    const Places places[2] = {{0, width}, {GROUP - W, width}};
    const uint8_t* const end = terms.codes + terms.count * terms.blocks * bytes;
    // Streaming stores would all come at once after a rotation, and stall. Prefetches overlap with it.
    streams = streams && can_stream(out) && size == NEAREST_BLOCK;
    for (int64_t at = 0; at < n; at += size) {
        F sum[size / W];
#pragma GCC unroll 32
        for (int i = 0; i < size / W; ++i) sum[i] = F{};
        for (int64_t row = 0, block = (first + at) / size; row < terms.count; ++row, block += terms.blocks) {
            const float share = terms.shares ? terms.shares[row] : 1;
            if constexpr (size == ROTATED_BLOCK)
                add_two_bits(sum, terms.codes + block * bytes, terms.scales[block], share);
            else
                add_levels(sum, terms.codes + block * bytes, end, width, places, terms.scales[block], share);
        }
        if constexpr (size == ROTATED_BLOCK) rotate_back(sum, factors);
        for (int i = 0; i < size; i += LINE)
            if (base || !streams) prefetch((base ? base : out) + at + i);
        for (int i = 0; i < size / W; ++i) {
            const F scaled = sum[i] * terms.factor;
            const F result = base ? load(base + at + i * W) * terms.weight + scaled : scaled;
            streams ? stream(out + at + i * W, result) : store(out + at + i * W, result);
        }
    }
}

void sum_rounded(const RoundedTerms& terms, int64_t first, int64_t n, const float* base, float* out, bool streams) {
    const auto sum_blocks = terms.width == 1   ? sum_rotated_signs
                            : terms.width == 2 ? sum_whole<ROTATED_BLOCK, 2>
                            : terms.width == 4 ? sum_whole<NEAREST_BLOCK, 4>
                                               : sum_whole<NEAREST_BLOCK, 0>;
    const int64_t size = rounding_block(terms.width);
    const int64_t rest = n % size;
    const int64_t done = n - rest;
    sum_blocks(terms, first, done, base, out, streams);
    if (!rest) return;

    // The codes of the last block are padded, but `base` and `out` are not, so that block is summed in a copy.
    float last[ROTATED_BLOCK] = {};
    if (base) __builtin_memcpy(last, base + done, rest * 4);
    sum_blocks(terms, first + done, size, base ? last : nullptr, last, false);
    __builtin_memcpy(out + done, last, rest * 4);
}

}  // namespace
