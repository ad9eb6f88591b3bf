// The part of rounding.inl that spaces a block's levels geometrically.
// hpc_fl/compression/backends/geometric_levels.py has the formulas, and the reasons for the constants.

constexpr int32_t GEOMETRIC = 0x8000, SPACINGS = 8, OCTAVE = 128;

// A height has 15 bits, so the arithmetic runs on two vectors at once. Each isa_*.cpp must define:
//   Halves high_products(Halves x, Halves y)     the upper 16 bits of each product
typedef int16_t Heights __attribute__((vector_size(4 * W)));

// Returns the sign bits and heights of x in the even lanes, and those of y in the odd ones.
inline Heights upper_halves(F x, F y) { return (Heights)((U)x >> 16 | ((U)y & 0xffff0000)); }
inline U pair_sums(Heights x) { return ((U)x & 0xffff) + ((U)x >> 16); }
inline I larger_halves(I a, I b) { return (I)((Heights)a > (Heights)b ? (Heights)a : (Heights)b); }
inline Heights no_less_than(Heights x, int16_t least) { return x > least ? x : Heights{} + least; }

inline bool is_zero(const float* g) {
    if (g[0] != 0) return false;
    I any{};
    for (int i = 0; i < NEAREST_BLOCK; i += W) any |= magnitude(load(g + i));
    return !at_least(any, I{} + 1);
}

// Returns the scale of a block whose largest magnitude has the bits `top`, or 0 if the block is not spread.
[[gnu::always_inline]] inline uint16_t geometric_scale(const float* g, const F (&x)[NEAREST_BLOCK / W], uint32_t top) {
    const int16_t highest = static_cast<int16_t>(top >> 16);
    Heights depths{}, counts{}, deepest_of_lane{};
#pragma GCC unroll 8
    for (int i = 0; i < NEAREST_BLOCK / W; i += 2) {
        const Heights depth = highest - (upper_halves(x[i], x[i + 1]) & 0x7fff);
        const Heights is_stale = upper_halves((F)(load(g + i * W) == 0), (F)(load(g + (i + 1) * W) == 0));
        const Heights counted = (depth < 24 * OCTAVE + 1) & ~is_stale;
        depths += depth & counted, counts -= counted;
        deepest_of_lane = (Heights)larger_halves((I)deepest_of_lane, (I)(depth & counted));
    }
    const int32_t both = across_lanes<plus>((I)(pair_sums(depths) << 8 | pair_sums(counts)));
    const int32_t total = both >> 8, count = both & 255;
    const I deepest_of_pair = larger_halves((I)deepest_of_lane, (I)deepest_of_lane >> 16);
    const int32_t deepest = across_lanes<larger_halves>(deepest_of_pair) & 0xffff;
    const int32_t by_outlier = deepest * (deepest > 14 * OCTAVE);
    if (total <= 3 * OCTAVE * count && !by_outlier) return 0;
    // The quotient of floats is that of the integers, because they are small, and it is faster.
    const int32_t by_mean = static_cast<int32_t>(static_cast<float>(3 * total) / static_cast<float>(2 * count));
    const int32_t reach = by_mean > by_outlier ? by_mean : by_outlier;
    const int32_t wanted = (reach + 3 * OCTAVE / 2) / (3 * OCTAVE), most = wanted < SPACINGS + 1 ? wanted : SPACINGS + 1;
    const int32_t scale = GEOMETRIC | ((highest + SPACINGS / 2) & -SPACINGS) | ((most > 2 ? most : 2) - 2);
    return static_cast<uint16_t>(scale);
}

constexpr int32_t height_step(int spacing, int width) { return (spacing + 2) * (width == 4 ? 64 : 6); }

struct GeometricLevels {
    int32_t step, origin;  // Level q has the height origin + q * step.

    GeometricLevels(uint16_t scale, int width)
        : step(height_step(scale % SPACINGS, width)),
          origin((scale & (GEOMETRIC - SPACINGS)) - ((1 << (width - 1)) - 1) * step) {}

    F size_of(I q) const { return float_of((larger(q * step + origin, I{}) & (q > 0)) << 16); }
};

// Divides by the step of each spacing with a product and a shift. That is exact for all heights above the origin.
template <int width>
struct StepDivisors {
    static constexpr int SHIFT = width == 4 ? 6 : 3;
    uint16_t of[SPACINGS] = {};

    constexpr StepDivisors() {
        for (int spacing = 0; spacing < SPACINGS; ++spacing)
            of[spacing] = static_cast<uint16_t>(((1 << (16 + SHIFT)) - 1) / height_step(spacing, width) + 1);
    }
};

// Encodes the block x with the levels of `scale`, and overwrites it with its decoded values.
template <int width>
[[gnu::always_inline]] inline void round_geometric(F (&x)[NEAREST_BLOCK / W], uint16_t scale, uint8_t* codes) {
    static constexpr StepDivisors<width> DIVISORS;
    const GeometricLevels levels(scale, width);
    const int16_t step = static_cast<int16_t>(levels.step), origin = static_cast<int16_t>(levels.origin);
    const int16_t offset = static_cast<int16_t>((step / 2 < 3 * OCTAVE / 4 ? step / 2 : 3 * OCTAVE / 4) - 1 - origin);
    const int16_t unsent = static_cast<int16_t>(origin + step > OCTAVE ? origin + step - OCTAVE : 0);
    const Halves divisor = Halves{} + DIVISORS.of[scale % SPACINGS];
#pragma GCC unroll 4
    for (int i = 0; i < NEAREST_BLOCK / W; i += 4) {
        I q[4];
        F decoded[4];
#pragma GCC unroll 2
        for (int j = 0; j < 4; j += 2) {
            const Heights upper = upper_halves(x[i + j], x[i + j + 1]), height = upper & 0x7fff;
            // This is the formula's level, counted from below.
            const Halves above_origin = (Halves)no_less_than(height + offset, step);
            const Heights is_sent = height > unsent;
            const Heights level = (Heights)(high_products(above_origin, divisor) >> DIVISORS.SHIFT) & is_sent;
            const Heights size = level * step + origin;
            const U value = (U)((size | (upper ^ height)) & is_sent & (size > 0));
            q[j] = (I)level & 0xffff, q[j + 1] = (I)((U)level >> 16);
            decoded[j] = (F)(value << 16), decoded[j + 1] = (F)(value & 0xffff0000);
        }
        write_codes(q, x + i, width, codes + i * W / 8 * width);
        for (int j = 0; j < 4; ++j) x[i + j] = decoded[j];
    }
}

// Rounds whole blocks, and returns the largest magnitude.
template <int width>
uint32_t round_adaptive(const float* g, const float* e, float* residual, int64_t n, int, uint8_t* codes,
                        uint16_t* scales) {
    constexpr int count = NEAREST_BLOCK / W;
    uint32_t highest = 0;
    for (int64_t at = 0; at + NEAREST_BLOCK <= n; at += NEAREST_BLOCK, ++scales) {
        for (int i = 0; i < NEAREST_BLOCK; i += LINE) {
            prefetch(g + at + i);
            if (e) prefetch(e + at + i);
        }
        F total[count], x[count];
        for (int i = 0; i < count; ++i)
            total[i] = x[i] = e ? load(g + at + i * W) + load(e + at + i * W) : load(g + at + i * W);
        const uint32_t top = top_of(x);
        if (top >= ROUNDING_LIMIT) return top;
        highest = top > highest ? top : highest;
        const bool is_sent = top >= LEAST_SENT && !is_zero(g + at);
        *scales = is_sent ? geometric_scale(g + at, x, top) : 0;
        if (*scales)
            round_geometric<width>(x, *scales, codes + at / 8 * width);
        else
            round_evenly(x, is_sent ? top : 0, width, codes + at / 8 * width, scales);
        if (residual)
            for (int i = 0; i < count; ++i) store(residual + at + i * W, total[i] - x[i]);
    }
    return highest;
}
