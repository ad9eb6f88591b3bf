// The operations of blocks.h, written with GCC's vector extensions. Each isa_*.cpp includes this file after
// lanes.inl, and after defining these functions in an anonymous namespace:
//   uint32_t at_least(I a, I b)   bit i: a[i] >= b[i] as signed integers
//   uint32_t negative(F x)        bit i: the sign bit of x[i]
//   void stream(float* p, F x)    store to a 32-byte aligned address, bypassing the cache if the set can
//   Shorts to_shorts(I x), I from_shorts(Shorts x)    convert lanes that hold values below 2^16
//   F multiply_add(F a, F b, F c)   a * b + c, only for exact products, so that fusing the two changes no bit
//   F look_up(const ByteTable& table, const uint8_t* bytes, int i)   vector i of the bytes' concatenated rows
//   and the functions listed in quantize.inl
// A template marked Replaceable is a default. A set with a shorter way defines a plain function of that name.
// Those files must not include headers with inline functions: the linker could keep the copy compiled for the wider
// instruction set, which would then run on a processor that lacks it.
//
// F and I are vectors of W floats and W integers, and `F{} + x` puts x in every lane. g is the update, e the
// error-feedback residual, and c the memory for the next one.

namespace {

using Replaceable = void;

constexpr int64_t LINE = 16;  // elements per cache line
// The prefetch distance in elements. Lines are fetched to the L2 cache, which can await more of them than the L1.
constexpr int64_t AHEAD = 2048;

inline F load(const float* p) { return *reinterpret_cast<const Unaligned*>(p); }
inline void store(float* p, F x) { *reinterpret_cast<Unaligned*>(p) = x; }
inline I bits_of(F x) { return (I)x; }
inline F float_of(I x) { return (F)x; }
inline I magnitude(F x) { return bits_of(x) & static_cast<int32_t>(MAGNITUDE); }
inline I larger(I a, I b) { return a > b ? a : b; }
// Returns `size` with the sign flipped in the lanes whose bit is set.
inline F flipped(F size, uint32_t bits) {
    I lane_bit;
    for (int j = 0; j < W; ++j) lane_bit[j] = 1 << j;
    const I is_set = (static_cast<int32_t>(bits) & lane_bit) != 0;
    return float_of(bits_of(size) ^ (is_set & INT32_MIN));
}

// Returns `size`, which has no sign bit, with that of `sign`.
template <typename = Replaceable>
inline F with_sign(F size, F sign) { return float_of(bits_of(size) | (bits_of(sign) & INT32_MIN)); }

// Returns the sign bits of 64 elements.
template <typename = Replaceable>
[[gnu::always_inline]] inline uint64_t negative_word(const F* x) {
    uint64_t word = 0;
#pragma GCC unroll 16
    for (int i = 0; i < 64 / W; ++i) word |= static_cast<uint64_t>(negative(x[i])) << i * W;
    return word;
}

// Returns, for each of 64 elements, a bit that says whether it is at least `bar`.
template <typename = Replaceable>
[[gnu::always_inline]] inline uint64_t at_least_word(const I* x, I bar) {
    uint64_t word = 0;
#pragma GCC unroll 16
    for (int i = 0; i < 64 / W; ++i) word |= static_cast<uint64_t>(at_least(x[i], bar)) << i * W;
    return word;
}

// Returns the largest lane of a vector of magnitudes.
inline uint32_t largest(I x) {
    int32_t top = 0;
    for (int i = 0; i < W; ++i) top = x[i] > top ? x[i] : top;
    return static_cast<uint32_t>(top);
}

// Returns the bits of x below the sign, which sort like its magnitude.
inline uint32_t key_of(float x) {
    uint32_t bits;
    __builtin_memcpy(&bits, &x, 4);
    return bits & MAGNITUDE;
}

inline bool is_negative(float x) {
    uint32_t bits;
    __builtin_memcpy(&bits, &x, 4);
    return bits >> 31;
}

inline void prefetch(const float* p) { __builtin_prefetch(p + AHEAD, 0, 2); }

inline bool can_stream(const float* p) { return reinterpret_cast<uintptr_t>(p) % 32 == 0; }

// The ways in which a pass writes its output.
enum Output { NONE, STORED, STREAMED };

inline Output output_to(const float* p, bool streams) {
    return !p ? NONE : streams && can_stream(p) ? STREAMED : STORED;
}

template <Output output>
inline void put(float* p, int64_t i, F x) {
    if (output == STORED) store(p + i, x);
    if (output == STREAMED) stream(p + i, x);
}

// The elements that are scanned before their candidates are appended. Prefetches that were issued during so short a
// scan keep the memory busy meanwhile.
constexpr int64_t STRETCH = 512;

// Blocks::select for at most STRETCH elements. `first` is the position of g[0] in the whole buffer.
template <bool has_e, Output output>
uint32_t select_in(const float* g, const float* e, float* c, int64_t n, int64_t first, uint32_t lower,
                   uint32_t upper, Found* found) {
    constexpr int64_t SPAN = 64;
    const I lower_bound = I{} + static_cast<int32_t>(lower);
    const uint32_t zero_from = lower > upper ? lower : upper;
    alignas(64) float sums[STRETCH];
    uint64_t hits[STRETCH / SPAN];  // a bit for each element that reaches `lower`
    I top{};                        // the largest magnitude that each lane has seen
    int64_t i = 0;
    // This loop has no unpredictable branch, which would stall the loads from memory.
    for (; i + SPAN <= n; i += SPAN) {
        I magnitudes[SPAN / W];
#pragma GCC unroll 16
        for (int j = 0; j < SPAN; j += W) {
            if (j % LINE == 0) prefetch(g + i + j);
            if (j % LINE == 0 && has_e) prefetch(e + i + j);
            const F x = has_e ? load(g + i + j) + load(e + i + j) : load(g + i + j);
            const I size = magnitudes[j / W] = magnitude(x);
            store(sums + i + j, x);
            put<output>(c, i + j, size >= static_cast<int32_t>(zero_from) ? F{} : x);
            top = larger(top, size);
        }
        hits[i / SPAN] = at_least_word(magnitudes, lower_bound);
    }

    // Most words have at most two hits. Those are written unconditionally, and overwritten if they do not exist.
    uint16_t places[STRETCH + 2];
    int64_t count = 0;
    for (int64_t start = 0; start < i; start += SPAN) {
        uint64_t word = hits[start / SPAN];
        const auto take = [&] {
            // Take the lowest set bit, and clear it. Bit 63 keeps the count of zeros defined for an empty word.
            places[count] = static_cast<uint16_t>(start + __builtin_ctzll(word | uint64_t{1} << 63));
            count += word != 0;
            word &= word - 1;
        };
        take();
        take();
        while (word) take();
    }

    // Scan the elements after the last whole span.
    uint32_t highest = largest(top);
    for (; i < n; ++i) {
        const float x = sums[i] = has_e ? g[i] + e[i] : g[i];
        if (output != NONE) c[i] = key_of(x) >= zero_from ? 0 : x;
        highest = key_of(x) > highest ? key_of(x) : highest;
        if (key_of(x) >= lower) places[count++] = static_cast<uint16_t>(i);
    }

    // Append as many candidates as fit.
    count = count < found->room - found->count ? count : found->room - found->count;
    int32_t* const indices = found->indices + found->count;
    float* const values = found->values + found->count;
    for (int64_t j = 0; j < count; ++j) {
        indices[j] = static_cast<int32_t>(first + places[j]);
        values[j] = sums[places[j]];
    }
    found->count += count;
    return highest;
}

uint32_t select(const float* g, const float* e, float* c, int64_t n, int64_t first, uint32_t lower,
                uint32_t upper, Found* found, bool streams) {
    constexpr decltype(&select_in<true, NONE>) runs[2][3] = {
        {select_in<false, NONE>, select_in<false, STORED>, select_in<false, STREAMED>},
        {select_in<true, NONE>, select_in<true, STORED>, select_in<true, STREAMED>}};
    const auto run = runs[e != nullptr][output_to(c, streams)];
    uint32_t highest = 0;
    for (int64_t i = 0; i < n; i += STRETCH) {
        const int64_t length = n - i < STRETCH ? n - i : STRETCH;
        const uint32_t top = run(g + i, e ? e + i : e, c ? c + i : c, length, first + i, lower, upper, found);
        highest = top > highest ? top : highest;
    }
    return highest;
}

void count(const float* g, const float* e, int64_t n, uint32_t bar, int64_t* above, int64_t* equal) {
    const I limit = I{} + static_cast<int32_t>(bar);
    I above_counts{}, equal_counts{};  // a block is too short for these to overflow
    int64_t i = 0;
    for (; i + W <= n; i += W) {
        prefetch(g + i);
        const I size = magnitude(e ? load(g + i) + load(e + i) : load(g + i));
        // A comparison gives -1 in the lanes where it holds, so subtracting it counts them.
        above_counts -= size > limit;
        equal_counts -= size == limit;
    }
    for (int j = 0; j < W; ++j) {
        *above += above_counts[j];
        *equal += equal_counts[j];
    }
    for (; i < n; ++i) {
        const uint32_t size = key_of(e ? g[i] + e[i] : g[i]);
        *above += size > bar;
        *equal += size == bar;
    }
}

// A pass that stores through the cache is fastest with a short prefetch to the L1 cache.
template <Output output>
inline void prefetch_for_signs(const float* p) {
    if (output == STREAMED) prefetch(p);
    else __builtin_prefetch(p + 96);
}

// Turns four vectors of g, from element i on, into those of the weighted sum.
inline void add_terms(const SignTerms& terms, int64_t i, F (&x)[4]) {
    for (int k = 0; k < 4; ++k) x[k] *= terms.weight;
    for (int64_t row = 0; row < terms.count; ++row) {
        uint64_t word = 0;
        __builtin_memcpy(&word, terms.bits + row * terms.bits_stride + i / 8, 4 * W / 8);
        const F step = terms.steps[row * terms.steps_stride] - F{};  // subtracting keeps the sign of a zero
        for (int k = 0; k < 4; ++k) x[k] += flipped(step, static_cast<uint32_t>(word >> k * W));
    }
}

// Blocks::sign for one way of reading and writing. Each turn of the inner loop processes four vectors.
template <bool has_e, Output output>
void sign_in(const float* g, const SignTerms* terms, const float* e, float scale, float* c, int64_t n, uint8_t* bits,
             double* sum) {
    // Sum 16 elements in float32, then accumulate in float64. The relative error is below 1e-6 for any data.
    constexpr int64_t FOUR = 4 * W;
    constexpr int64_t SPAN = 16 * FOUR;
    const F size = F{} + scale;
    D lane_sums{};
    int64_t i = 0;
    while (n - i >= FOUR) {
        const int64_t stop = n - i >= SPAN ? i + SPAN : i + (n - i) / FOUR * FOUR;
        F partial_sums[4] = {};
        for (; i < stop; i += FOUR) {
            for (int64_t j = 0; j < FOUR; j += LINE) {
                prefetch_for_signs<output>(g + i + j);
                if (has_e) prefetch_for_signs<output>(e + i + j);
            }
            F update[4];
            for (int k = 0; k < 4; ++k) update[k] = load(g + i + k * W);
            if (terms) add_terms(*terms, i, update);
            uint64_t word = 0;  // the sign bits of the four vectors
            for (int k = 0; k < 4; ++k) {
                const int64_t at = i + k * W;
                F x = update[k];
                if (has_e) {
                    const F previous = load(e + at);
                    x = x + (previous - with_sign(size, previous));
                }
                put<output>(c, at, x);
                partial_sums[k] += float_of(magnitude(x));
                word |= static_cast<uint64_t>(negative(x)) << (k * W);
            }
            __builtin_memcpy(bits + i / 8, &word, FOUR / 8);
        }
        lane_sums +=
            __builtin_convertvector((partial_sums[0] + partial_sums[1]) + (partial_sums[2] + partial_sums[3]), D);
    }
    for (int k = 0; k < W; ++k) *sum += lane_sums[k];

    // The last elements are processed one by one. `byte` collects their sign bits until it is full.
    for (uint8_t byte = 0; i < n; ++i) {
        float x = terms ? sum_at(g, *terms, i) : g[i];
        if (has_e) x = x + (e[i] - __builtin_copysignf(scale, e[i]));
        if (output != NONE) c[i] = x;
        *sum += __builtin_fabsf(x);
        byte |= static_cast<uint8_t>(is_negative(x)) << (i % 8);
        if (i % 8 == 7 || i + 1 == n) {
            bits[i / 8] = byte;
            byte = 0;
        }
    }
}

void sign(const float* g, const SignTerms* terms, const float* e, float scale, float* c, int64_t n, uint8_t* bits,
          double* sum, bool streams) {
    constexpr decltype(&sign_in<true, NONE>) runs[2][3] = {
        {sign_in<false, NONE>, sign_in<false, STORED>, sign_in<false, STREAMED>},
        {sign_in<true, NONE>, sign_in<true, STORED>, sign_in<true, STREAMED>}};
    runs[e != nullptr][output_to(c, streams)](g, terms, e, scale, c, n, bits, sum);
}

void unsign(const float* c, float scale, float* out, int64_t n) {
    const F size = F{} + scale;
    int64_t i = 0;
    for (; i + W <= n; i += W) {
        const F x = load(c + i);
        store(out + i, x - with_sign(size, x));
    }
    for (; i < n; ++i) out[i] = c[i] - __builtin_copysignf(scale, c[i]);
}

void add_signs(const uint8_t* bits, float step, float* out, int64_t n) {
    const F size = F{} + step;
    int64_t i = 0;
    for (; i + 32 <= n; i += 32) {
        uint32_t word;
        __builtin_memcpy(&word, bits + i / 8, 4);
        prefetch(out + i);
        prefetch(out + i + 16);
        for (int j = 0; j < 32; j += W) store(out + i + j, load(out + i + j) + flipped(size, word >> j));
    }
    for (; i < n; ++i) out[i] += bits[i / 8] >> (i % 8) & 1 ? -step : step;
}

template <Output output>
void write_signs_in(const uint8_t* bits, float step, float* out, int64_t n) {
    const F size = F{} + step;
    int64_t i = 0;
    // Adding to zero turns -0.0 into 0.0, as add_signs on zeros does.
    for (; i + 32 <= n; i += 32) {
        uint32_t word;
        __builtin_memcpy(&word, bits + i / 8, 4);
        for (int j = 0; j < 32; j += W) put<output>(out, i + j, F{} + flipped(size, word >> j));
    }
    for (; i < n; ++i) out[i] = 0.0f + (bits[i / 8] >> (i % 8) & 1 ? -step : step);
}

void write_signs(const uint8_t* bits, float step, float* out, int64_t n, bool streams) {
    (output_to(out, streams) == STREAMED ? write_signs_in<STREAMED> : write_signs_in<STORED>)(bits, step, out, n);
}

uint32_t add(const float* g, const float* e, float* total, int64_t n) {
    I top{};
    int64_t i = 0;
    for (; i + W <= n; i += W) {
        const F x = e ? load(g + i) + load(e + i) : load(g + i);
        store(total + i, x);
        top = larger(top, magnitude(x));
    }
    uint32_t highest = largest(top);
    for (; i < n; ++i) {
        total[i] = e ? g[i] + e[i] : g[i];
        highest = key_of(total[i]) > highest ? key_of(total[i]) : highest;
    }
    return highest;
}

}  // namespace
#include "dense.inl"
#include "quantize.inl"
#include "rounding.inl"
#include "lookahead.inl"
#include "rotation.inl"

namespace {

// Returns this instruction set's functions, in the order of the members of Blocks.
constexpr Blocks table(const char* name, bool (*supported)()) {
    return {name, supported, select, count, sign, unsign, add_signs, write_signs,
            add, quantize, dequantize, round_nearest, sum_rounded, scale_add, to_halves, from_halves,
            encode_difference, mix_lookahead, store_difference, mix_decoded,
            rotate_blocks, encode_rotated, add_rotated};
}

}  // namespace
