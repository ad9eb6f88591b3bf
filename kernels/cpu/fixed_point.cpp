// The fixed-point encoding and the masks of secure aggregation.
//
// The loops have no branches, so the compiler vectorises them. `vectorised` compiles each for every instruction set.
#include "magnitude.h"
#include "parts.h"

namespace {

constexpr int64_t SHARED = 256;  // the values that share an exponent
constexpr int32_t ZERO_EXPONENT = -90;
constexpr int32_t NOT_FINITE_EXPONENT = -128;
constexpr uint32_t SIGN = ~MAGNITUDE;
constexpr uint32_t TWO_TO_23 = 0x4b000000;
constexpr uint32_t TWO_TO_31 = 0x4f000000;

#if defined(__x86_64__)
template <typename Work>
[[gnu::target("avx2"), gnu::flatten]] void with_avx2(const Work& work, int64_t begin, int64_t end) {
    work(begin, end);
}

template <typename Work>
[[gnu::target("avx512f,avx512bw,avx512dq,avx512vl"), gnu::flatten]] void with_avx512(const Work& work, int64_t begin,
                                                                                   int64_t end) {
    work(begin, end);
}
#endif

// Runs work(begin, end) on each thread's part of n elements, compiled for the run's instruction set.
template <typename Work>
void vectorised(const Run& run, int64_t n, const Work& work) {
    const int32_t parts = run.threads(n);
    for_parts(parts, [&](int32_t part) {
        const int64_t begin = part_begin(n, parts, part);
        const int64_t end = part_begin(n, parts, part + 1);
#if defined(__x86_64__)
        if (&run.blocks == &blocks_avx512) return with_avx512(work, begin, end);
        if (&run.blocks == &blocks_avx2) return with_avx2(work, begin, end);
#endif
        work(begin, end);
    });
}

// The scales of a part of a buffer that starts at position `first`.
struct Grid {
    int64_t first;
    const int8_t* exponents;
    const float* scales;

    Grid(int64_t first, int64_t n, Array<const int8_t> exponents, Array<const float> scales)
        : first(first), exponents(exponents.data), scales(scales.data) {
        require(first >= 0 && first <= int64_t{1} << 48 && scales.size == 256);
        require(exponents.size == (first + n + SHARED - 1) / SHARED - first / SHARED);
    }

    // Runs work(start, count, scale) for each run of values with one scale.
    template <typename Work>
    void for_runs(int64_t begin, int64_t end, const Work& work) const {
        for (int64_t i = begin; i < end;) {
            const int64_t place = first % SHARED + i;
            const int64_t count = std::min(end - i, SHARED - place % SHARED);
            // The table of scales starts at the exponent -128.
            work(i, static_cast<int32_t>(count), scales[exponents[place / SHARED] + 128]);
            i += count;
        }
    }
};

inline uint32_t bits_of(float x) {
    uint32_t bits;
    std::memcpy(&bits, &x, 4);
    return bits;
}

// Returns all ones if the magnitude of x is below the float with these bits, and else 0.
inline uint32_t below(float x, uint32_t bound) { return static_cast<int32_t>(key_of(x) - bound) >> 31; }

// Replaces a value that int32 cannot hold with -2^31.
inline float representable(float x) {
    const uint32_t fits = below(x, TWO_TO_31);
    return magnitude_of((bits_of(x) & fits) | ((SIGN | TWO_TO_31) & ~fits));
}

// Rounds to nearest, ties to even. Floats from 2^23 on have no fraction, so adding 2^23 rounds a smaller one.
inline int32_t nearest(float x) {
    const float shifter = magnitude_of(((bits_of(x) & SIGN) | TWO_TO_23) & below(x, TWO_TO_23));
    return static_cast<int32_t>(x + shifter - shifter);
}

// Returns 16 random bits. `uniform` in hpc_fl/compression/backends/bits.py has the formula and its source.
inline int32_t drawn(uint32_t counter, uint32_t key1) {
    uint32_t x = (counter ^ counter >> 16) * 0x7feb352du;
    x = ((x ^ x >> 15) + key1) * 0x846ca68bu;
    return static_cast<int32_t>((x ^ x >> 16) & 0xffff);
}

// Rounds stochastically, and clamps. The fraction and `random` count in units of 2^-16, and their sum's carry rounds.
inline int32_t stochastic(float x, int32_t random, int32_t largest) {
    const int32_t whole = static_cast<int32_t>(x);
    const int32_t fraction = static_cast<int32_t>((x - static_cast<float>(whole)) * 65536.0f);
    return std::min(std::max(whole + ((fraction + random) >> 16), -largest), largest);
}

// Writes round(scaled value, index) + offset to a field of each word. `words` may be the memory of `x`.
template <typename Round>
void encode_run(const float* x, int32_t n, float scale, uint32_t offset, int32_t shift, uint32_t* words, Round round) {
    const uint32_t kept = shift ? ~0u : 0u;  // The lowest field overwrites a word, and any other is added to it.
#pragma GCC ivdep
    for (int32_t i = 0; i < n; ++i) {
        const uint32_t field = static_cast<uint32_t>(round(representable(x[i] * scale), i)) + offset;
        words[i] = (words[i] & kept) + (field << shift);
    }
}

// Adds `ROWS` masks, which start `stride` words apart. Those from row `added` on are subtracted.
template <int ROWS>
void add_rows(const uint32_t* masks, int64_t stride, int64_t added, int64_t n, uint32_t* words) {
    // -m = ~m + 1, so a subtracted row is flipped, and adds 1 to `ones`.
    uint32_t flips[ROWS];
    uint32_t ones = 0;
    for (int row = 0; row < ROWS; ++row) {
        flips[row] = row < added ? 0u : ~0u;
        ones -= flips[row];
    }
#pragma GCC ivdep
    for (int64_t i = 0; i < n; ++i) {
        uint32_t sum = words[i] + ones;
        for (int row = 0; row < ROWS; ++row) sum += masks[row * stride + i] ^ flips[row];
        words[i] = sum;
    }
}

}  // namespace

void block_exponents(const Run& run, Array<const float> x, Array<int8_t> exponents) {
    require(exponents.size == (x.size + SHARED - 1) / SHARED);
    static_assert(BLOCK % SHARED == 0, "a thread's part must start where an exponent starts");
    vectorised(run, x.size, [=](int64_t begin, int64_t end) {
        for (int64_t start = begin; start < end; start += SHARED) {
            int32_t largest_key = 0;
            for (int64_t i = start; i < std::min(end, start + SHARED); ++i)
                largest_key = std::max(largest_key, static_cast<int32_t>(key_of(x.data[i])));
            // A float32 has 23 mantissa bits and an exponent bias of 127. NaN and infinity have the exponent 128.
            const int32_t exponent = (largest_key >> 23) - 127;
            exponents.data[start / SHARED] =
                static_cast<int8_t>(exponent == 128 ? NOT_FINITE_EXPONENT : std::max(exponent, ZERO_EXPONENT));
        }
    });
}

void encode_fixed(const Run& run, Array<const float> x, int64_t first, Array<const int8_t> exponents,
                  Array<const float> scales, int64_t largest, uint64_t key, int64_t shift, Array<uint32_t> words) {
    const Grid grid(first, x.size, exponents, scales);
    require(words.size == x.size && largest >= 1 && largest <= 1 << 30 && shift >= 0 && shift < 32);
    const int32_t limit = static_cast<int32_t>(largest);
    const int32_t lowest_bit = static_cast<int32_t>(shift);
    const uint32_t key0 = static_cast<uint32_t>(key);
    const uint32_t key1 = static_cast<uint32_t>(key >> 32);
    vectorised(run, x.size, [=](int64_t begin, int64_t end) {
        grid.for_runs(begin, end, [=](int64_t at, int32_t n, float scale) {
            const auto encode = [=](auto round) {
                encode_run(x.data + at, n, scale, limit, lowest_bit, words.data + at, round);
            };
            if (!key) return encode([](float value, int32_t) { return nearest(value); });
            const uint64_t place = first + at;  // a run does not cross a multiple of 2^32
            const uint32_t counter = static_cast<uint32_t>(place + key0 + (place >> 32) * 0x9e3779b9u);
            encode([=](float value, int32_t i) { return stochastic(value, drawn(counter + i, key1), limit); });
        });
    });
}

void decode_fixed(const Run& run, Array<const uint32_t> words, int64_t first, Array<const int8_t> exponents,
                  Array<const float> scales, int64_t offset, int64_t shift, int64_t width, Array<float> out) {
    const Grid grid(first, words.size, exponents, scales);
    require(out.size == words.size && offset >= 0 && offset <= UINT32_MAX);
    require(shift >= 0 && shift < 32 && width >= 1 && width <= 32);
    const uint32_t mask = ~0u >> (32 - width);
    const uint32_t zero = static_cast<uint32_t>(offset);
    const int32_t lowest_bit = static_cast<int32_t>(shift);
    vectorised(run, out.size, [=](int64_t begin, int64_t end) {
        grid.for_runs(begin, end, [=](int64_t at, int32_t n, float scale) {
#pragma GCC ivdep
            for (int64_t i = at; i < at + n; ++i)
                out.data[i] =
                    static_cast<float>(static_cast<int32_t>((words.data[i] >> lowest_bit & mask) - zero)) * scale;
        });
    });
}

void add_masks(const Run& run, Array<const uint32_t, 2> masks, int64_t added, Array<uint32_t> words) {
    const int64_t n = words.size;
    require(masks.rows >= 1 && masks.size == masks.rows * n && added >= 0 && added <= INT32_MAX);
    vectorised(run, n, [=](int64_t begin, int64_t end) {
        for_blocks(begin, end, [=](int64_t at, int64_t count) {
            int64_t row = 0;
            for (; row + 4 <= masks.rows; row += 4)
                add_rows<4>(masks.data + row * n + at, n, added - row, count, words.data + at);
            for (; row < masks.rows; ++row)
                add_rows<1>(masks.data + row * n + at, n, added - row, count, words.data + at);
        });
    });
}
