// The part of rounding.inl that spaces a block's levels geometrically.
// hpc_fl/compression/backends/geometric_levels.py has the formulas, and the reasons for the constants.
//
// A magnitude's height is the upper 16 bits of its float, a logarithm with OCTAVE units per octave. An element's depth
// is the height of its block's largest element minus its own. A block is spread if its depths are large.

constexpr int32_t GEOMETRIC = 0x8000;
constexpr int32_t SPACINGS = 8;
constexpr int32_t OCTAVE = 128;

// A height has 15 bits, so the arithmetic runs on two vectors at once. Each isa_*.cpp must define:
//   Halves high_products(Halves x, Halves y)     the upper 16 bits of each product

// Returns the sign bits and heights of x in the even lanes, and those of y in the odd ones.
template <typename = Replaceable>
inline Heights upper_halves(F x, F y) { return (Heights)((U)x >> 16 | ((U)y & 0xffff0000)); }
inline U pair_sums(Heights x) { return ((U)x & 0xffff) + ((U)x >> 16); }
inline I larger_halves(I a, I b) { return (I)((Heights)a > (Heights)b ? (Heights)a : (Heights)b); }
inline Heights no_less_than(Heights x, int16_t least) { return x > least ? x : Heights{} + least; }

// Returns whether a whole block of the update is zero.
inline bool is_zero(const float* g) {
    if (g[0] != 0) return false;
    I any{};
    for (int i = 0; i < NEAREST_BLOCK; i += W) any |= magnitude(load(g + i));
    return !at_least(any, I{} + 1);
}

// Returns in lane i the combination of all lanes of x[i]. It overwrites x.
template <I (*combine)(I, I)>
[[gnu::always_inline]] inline I across_each(I (&x)[W]) {
#pragma GCC unroll 4
    for (int distance = 1; distance < W; distance *= 2) {
        const I is_upper = (lane_numbers() & distance) != 0;
#pragma GCC unroll 8
        for (int i = 0; i < W; i += 2 * distance) {
            const I first = x[i];
            const I second = x[i + distance];
            x[i] = combine(is_upper ? second : first, exchanged(is_upper ? first : second, distance));
        }
    }
    return x[0];
}

// The counted depths of one block lane by lane, or of W blocks with one in each lane.
struct Depths {
    I sums;     // their total from bit 8 on, and their number below
    I deepest;  // in either half
};

// Measures the block x, whose update is g and whose largest magnitude has the bits `top`.
[[gnu::always_inline]] inline Depths depths_of(const float* g, const F (&x)[NEAREST_BLOCK / W], int32_t top) {
    const int16_t highest = static_cast<int16_t>(top >> 16);
    Heights depths{}, counts{};
    I deepest{};
#pragma GCC unroll 8
    for (int i = 0; i < NEAREST_BLOCK / W; i += 2) {
        const Heights depth = highest - (upper_halves(x[i], x[i + 1]) & 0x7fff);
        // An element whose update is zero holds only a residual, and is not counted. Masks are -1 where they hold.
        const Heights is_stale = upper_halves((F)(load(g + i * W) == 0), (F)(load(g + (i + 1) * W) == 0));
        const Heights counted = (depth < 24 * OCTAVE + 1) & ~is_stale;
        depths += depth & counted;
        counts -= counted;
        deepest = larger_halves(deepest, (I)(depth & counted));
    }
    return {(I)(pair_sums(depths) << 8 | pair_sums(counts)), deepest};
}

// Vectors can divide only floats. Their quotient is that of the integers, because these are small.
inline I quotient(I a, I b) {
    return __builtin_convertvector(__builtin_convertvector(a, F) / __builtin_convertvector(b, F), I);
}

// Returns the scales of W blocks, or 0 for one that is not spread.
inline I geometric_scales(I tops, Depths depths) {
    const I total = depths.sums >> 8;
    const I count = depths.sums & 255;
    const I deepest = larger(depths.deepest & 0xffff, depths.deepest >> 16);
    const I by_outlier = deepest & (deepest > 14 * OCTAVE);
    const I reach = larger(quotient(3 * total, larger(2 * count, I{} + 1)), by_outlier);
    const I wanted = quotient(reach + 3 * OCTAVE / 2, I{} + 3 * OCTAVE) - 2;
    const I spacing = larger(wanted < SPACINGS ? wanted : I{} + (SPACINGS - 1), I{});
    const I is_spread = (total > 3 * OCTAVE * count) | (by_outlier > 0);
    return (GEOMETRIC | (((tops >> 16) + SPACINGS / 2) & -SPACINGS) | spacing) & is_spread;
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
    const int16_t step = static_cast<int16_t>(levels.step);
    const int16_t origin = static_cast<int16_t>(levels.origin);
    // (height + offset) / step is an element's level. Heights up to `unsent`, half of level 1, get the level 0.
    const int16_t offset = static_cast<int16_t>((step / 2 < 3 * OCTAVE / 4 ? step / 2 : 3 * OCTAVE / 4) - 1 - origin);
    const int16_t unsent = static_cast<int16_t>(origin + step > OCTAVE ? origin + step - OCTAVE : 0);
    const Halves divisor = Halves{} + DIVISORS.of[scale % SPACINGS];
#pragma GCC unroll 4
    for (int i = 0; i < NEAREST_BLOCK / W; i += 4) {
        I q[4];
        F decoded[4];
#pragma GCC unroll 2
        for (int j = 0; j < 4; j += 2) {
            const Heights upper = upper_halves(x[i + j], x[i + j + 1]);
            const Heights height = upper & 0x7fff;
            // This is the formula's level, counted from below.
            const Halves above_origin = (Halves)no_less_than(height + offset, step);
            const Heights is_sent = height > unsent;
            const Heights level = (Heights)(high_products(above_origin, divisor) >> DIVISORS.SHIFT) & is_sent;
            const Heights size = level * step + origin;
            // upper ^ height is the sign bit. The result is the upper half of the decoded float.
            const U value = (U)((size | (upper ^ height)) & is_sent & (size > 0));
            // The even 16-bit lanes belong to vector j, and the odd ones to vector j + 1.
            q[j] = (I)level & 0xffff;
            q[j + 1] = (I)((U)level >> 16);
            decoded[j] = (F)(value << 16);
            decoded[j + 1] = (F)(value & 0xffff0000);
        }
        write_codes(narrow(q), x + i, width, codes + i * W / 8 * width);
        for (int j = 0; j < 4; ++j) x[i + j] = decoded[j];
    }
}

// Writes the sum of a block of g and e to `total`, and returns the largest magnitude of each lane.
[[gnu::always_inline]] inline I add_block(const float* g, const float* e, F (&total)[NEAREST_BLOCK / W]) {
    I top{};
    for (int i = 0; i < NEAREST_BLOCK; i += LINE) {
        prefetch(g + i);
        if (e) prefetch(e + i);
    }
#pragma GCC unroll 16
    for (int i = 0; i < NEAREST_BLOCK / W; ++i) {
        total[i] = e ? load(g + i * W) + load(e + i * W) : load(g + i * W);
        top = larger(top, magnitude(total[i]));
    }
    return top;
}

// Encodes a block with the `geometric` scale, or evenly if that is 0.
template <int width>
[[gnu::always_inline]] inline void encode_adaptive(const float* g, const F (&total)[NEAREST_BLOCK / W], uint32_t top,
                                                   uint16_t geometric, float* residual, uint8_t* codes,
                                                   uint16_t* scale) {
    F x[NEAREST_BLOCK / W];
#pragma GCC unroll 16
    for (int i = 0; i < NEAREST_BLOCK / W; ++i) x[i] = total[i];
    const bool is_sent = top >= LEAST_SENT && !is_zero(g);
    if (is_sent && geometric) {
        *scale = geometric;
        round_geometric<width>(x, geometric, codes);
    } else {
        round_evenly(x, is_sent ? top : 0, width, codes, scale);
    }
    if (!residual) return;
#pragma GCC unroll 16
    for (int i = 0; i < NEAREST_BLOCK / W; ++i) store(residual + i * W, total[i] - x[i]);
}

// Rounds whole blocks, and returns the largest magnitude.
//
// A block's levels depend on its depths, and these on its largest magnitude. Taken one block at a time, the processor
// would mostly wait for that chain. So each turn of the loop works on three batches of W blocks: it adds one, measures
// the one before, and encodes the one before that. Between turns, one vector computes for all blocks of a batch.
template <int width>
uint32_t round_adaptive(const float* g, const float* e, float* residual, int64_t n, int, uint8_t* codes,
                        uint16_t* scales) {
    constexpr int64_t SIZE = NEAREST_BLOCK;
    constexpr int64_t RING = 4 * W;  // a power of two that holds three batches
    const int64_t blocks = n / SIZE;
    F totals[RING][SIZE / W];
    // Lane i of these three vectors belongs to block i of a batch.
    I tops_to_measure{}, tops_to_encode{}, geometric{};
    uint32_t highest = 0;
    for (int64_t first = 0; first < blocks + 2 * W && highest < ROUNDING_LIMIT; first += W) {
        // Vector i of these arrays belongs to block i of a batch, until across_each reduces it to lane i.
        I tops[W], sums[W], deepest[W];
        for (int lane = 0; lane < W; ++lane) {
            tops[lane] = sums[lane] = deepest[lane] = I{};  // An initialiser would become a slow call of memset.
            if (const int64_t b = first + lane; b < blocks)
                tops[lane] = add_block(g + b * SIZE, e ? e + b * SIZE : nullptr, totals[b % RING]);
            if (const int64_t b = first + lane - W; b >= 0 && b < blocks) {
                const Depths depths = depths_of(g + b * SIZE, totals[b % RING], tops_to_measure[lane]);
                sums[lane] = depths.sums;
                deepest[lane] = depths.deepest;
            }
            if (const int64_t b = first + lane - 2 * W; b >= 0 && b < blocks)
                encode_adaptive<width>(g + b * SIZE, totals[b % RING], static_cast<uint32_t>(tops_to_encode[lane]),
                                       static_cast<uint16_t>(geometric[lane]), residual ? residual + b * SIZE : nullptr,
                                       codes + b * SIZE / 8 * width, scales + b);
        }
        geometric = geometric_scales(tops_to_measure, {across_each<plus>(sums), across_each<larger_halves>(deepest)});
        tops_to_encode = tops_to_measure;
        tops_to_measure = across_each<larger>(tops);
        const uint32_t top = static_cast<uint32_t>(across_lanes<larger>(tops_to_measure));
        highest = top > highest ? top : highest;
    }
    return highest;
}
