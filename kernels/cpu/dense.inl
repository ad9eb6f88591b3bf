// The part of blocks.inl for uncompressed floats: weighted sums, and conversion to and from 16 bits.
namespace {

// Loads `count` elements, at most W, into a vector whose other lanes are zero.
template <typename Vector, typename T>
inline Vector load_some(const T* p, int64_t count) {
    Vector x{};
    __builtin_memcpy(&x, p, count * sizeof *p);
    return x;
}

// Writes out[0..n), where vector(i, count) computes `count` elements from i on. With `streams`, the whole cache
// lines bypass the cache. `vector` is inlined with the constant count W in the main loops.
template <typename Vector>
inline void produce(float* out, int64_t n, bool streams, const Vector& vector) {
    int64_t i = 0;
    const auto partly = [&](int64_t stop) {
        while (i < stop) {
            const int64_t count = stop - i < W ? stop - i : W;
            const F x = vector(i, count);
            __builtin_memcpy(out + i, &x, count * 4);
            i += count;
        }
    };
    const uintptr_t address = reinterpret_cast<uintptr_t>(out);
    if (streams && address % 4 == 0 && n >= LINE) {
        // Write the elements before the first cache line boundary normally.
        partly(static_cast<int64_t>(-address % 64 / 4));
        for (; i + W <= n; i += W) stream(out + i, vector(i, W));
    }
#pragma GCC unroll 2
    for (; i + W <= n; i += W) store(out + i, vector(i, W));
    partly(n);
}

#define INLINED __attribute__((always_inline))

uint32_t largest_magnitude(const float* x, int64_t n) {
    I top{};
    int64_t i = 0;
    for (; i + W <= n; i += W) {
        prefetch(x + i);
        top = larger(top, magnitude(load(x + i)));
    }
    return largest(i < n ? larger(top, magnitude(load_some<F>(x + i, n - i))) : top);
}

template <bool has_y>
uint32_t scale_add_in(const float* x, float weight, const float* y, float* out, int64_t n, bool streams) {
    I top{};
    produce(out, n, streams, [&](int64_t i, int64_t count) INLINED {
        prefetch(x + i);
        const F term = load_some<F>(x + i, count);
        top = larger(top, magnitude(term));
        return has_y ? term * weight + load_some<F>(y + i, count) : term * weight;
    });
    return largest(top);
}

uint32_t scale_add(const float* x, float weight, const float* y, float* out, int64_t n, bool streams) {
    if (!out) return largest_magnitude(x, n);
    return (y ? scale_add_in<true> : scale_add_in<false>)(x, weight, y, out, n, streams);
}

// Rounds to 16 bits, which the lower half of each lane receives. hpc_fl/compression/backends/dense.py has the rules.
template <bool bf16>
inline I narrowed(F x) {
    constexpr int32_t GREATEST = bf16 ? 0x7f7f0000 : 0x477fe000;  // the largest finite value, as float32 bits
    constexpr int32_t NOT_A_NUMBER = bf16 ? 0x7fc0 : 0x7e00;
    const I size = magnitude(x);
    const I clamped = size < GREATEST ? size : I{} + GREATEST;
    I half;
    if (bf16) {
        // Adding the lowest bit that is kept makes a tie round to even.
        half = (clamped + 0x7fff + (clamped >> 16 & 1)) >> 16;
    } else {
        // One unit in the last place of 0.5 is the smallest fp16 subnormal, so the addition does the rounding.
        const I subnormal = bits_of(float_of(clamped) + 0.5f) - 0x3f000000;
        // Normal numbers start at 2^-14, the exponent field 113. They lose 112 of their bias and 13 mantissa bits.
        half = clamped < (113 << 23) ? subnormal : (clamped - (112 << 23) + 0xfff + (clamped >> 13 & 1)) >> 13;
    }
    return size > static_cast<int32_t>(INFINITE) ? I{} + NOT_A_NUMBER : half | (bits_of(x) >> 16 & 0x8000);
}

// Converts the 16-bit float in the lower half of each lane exactly to float32.
template <bool bf16>
inline F widened(I half) {
    if (bf16) return (F)((U)half << 16);
    const I size = half & 0x7fff;
    // The exponent biases differ by 127 - 15 = 112. Twice that takes infinity and NaN to the exponent 255.
    const I normal = (size << 13) + (size >= 0x7c00 ? I{} + (224 << 23) : I{} + (112 << 23));
    const I subnormal = bits_of(__builtin_convertvector(size, F) * 0x1p-24f);
    return float_of((size < 0x400 ? subnormal : normal) | (I)((U)(half & 0x8000) << 16));
}

template <bool bf16>
inline F load_halves(const uint16_t* p, int64_t count) {
    return widened<bf16>(from_shorts(load_some<Shorts>(p, count)));
}

template <bool bf16>
void to_halves_in(const float* x, float weight, const uint16_t* y, uint16_t* out, float* rounded, int64_t n) {
    const auto convert = [&](int64_t i, int64_t count) INLINED {
        prefetch(x + i);
        const F term = load_some<F>(x + i, count) * weight;
        const I half = narrowed<bf16>(y ? term + load_halves<bf16>(y + i, count) : term);
        const Shorts shorts = to_shorts(half);
        __builtin_memcpy(out + i, &shorts, count * 2);
        const F wide = widened<bf16>(half);
        if (rounded) __builtin_memcpy(rounded + i, &wide, count * 4);
    };
    int64_t i = 0;
    for (; i + W <= n; i += W) convert(i, W);
    if (i < n) convert(i, n - i);
}

void to_halves(const float* x, float weight, const uint16_t* y, bool bf16, uint16_t* out, float* rounded, int64_t n) {
    (bf16 ? to_halves_in<true> : to_halves_in<false>)(x, weight, y, out, rounded, n);
}

template <bool bf16>
void from_halves_in(const uint16_t* x, float* out, int64_t n, bool streams) {
    produce(out, n, streams, [&](int64_t i, int64_t count) INLINED { return load_halves<bf16>(x + i, count); });
}

void from_halves(const uint16_t* x, bool bf16, float* out, int64_t n, bool streams) {
    (bf16 ? from_halves_in<true> : from_halves_in<false>)(x, out, n, streams);
}

}  // namespace
