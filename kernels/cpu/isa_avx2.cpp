// x86-64 with AVX2, FMA and BMI2 (Intel since 2013, AMD since 2015).
// blocks.inl, quantize.inl and geometric_levels.inl say what each of these primitives must compute.
#include "blocks.h"

#if defined(__x86_64__)

#if defined(__clang__)
#include <immintrin.h>
#pragma clang attribute push( \
    __attribute__((target("avx2,fma,bmi,bmi2,lzcnt,popcnt"))), apply_to = function)
#else
#pragma GCC target("avx2,fma,bmi,bmi2,lzcnt,popcnt")
#include <immintrin.h>
#endif

namespace {
constexpr int W = 8;
}
#include "lanes.inl"

namespace {

inline uint32_t at_least(I a, I b) { return static_cast<uint32_t>(_mm256_movemask_ps((__m256)(a >= b))); }

inline uint32_t negative(F x) { return static_cast<uint32_t>(_mm256_movemask_ps(x)); }

inline void stream(float* p, F x) { _mm256_stream_ps(p, x); }

inline F multiply_add(F a, F b, F c) { return _mm256_fmadd_ps(a, b, c); }

inline F look_up(const ByteTable& table, const uint8_t* bytes, int i) { return _mm256_load_ps(table[bytes[i]]); }

inline Shorts to_shorts(I x) {
    return (Shorts)_mm_packus_epi32(_mm256_castsi256_si128((__m256i)x), _mm256_extracti128_si256((__m256i)x, 1));
}
inline I from_shorts(Shorts x) { return (I)_mm256_cvtepu16_epi32((__m128i)x); }

inline Halves high_products(Halves x, Halves y) { return (Halves)_mm256_mulhi_epu16((__m256i)x, (__m256i)y); }

inline U first_halves(U x, U y) { return (U)_mm256_unpacklo_epi16((__m256i)x, (__m256i)y); }
inline U second_halves(U x, U y) { return (U)_mm256_unpackhi_epi16((__m256i)x, (__m256i)y); }

// Uses intrinsics, because GCC 12 scalarises __builtin_convertvector here.
inline Codes narrow(const I* x) {
    const __m256i first = _mm256_packs_epi32((__m256i)x[0], (__m256i)x[1]);
    const __m256i second = _mm256_packs_epi32((__m256i)x[2], (__m256i)x[3]);
    return (Codes)_mm256_packs_epi16(first, second);
}
// The packs of narrow() work within each 128 bits, so its groups of four bytes are in the order 0, 2, 4, 6, 1, 3, 5, 7.
inline Codes in_order(Codes x) {
    return (Codes)_mm256_permutevar8x32_epi32((__m256i)x, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
}
inline Packed pack_fours(Codes x) {
    // Each pair of bytes becomes first + 16 * second.
    const __m256i pairs = _mm256_maddubs_epi16((__m256i)x, _mm256_set1_epi16(0x1001));
    const __m256i bytes = _mm256_packus_epi16(pairs, pairs);
    return (Packed)_mm_unpacklo_epi16(_mm256_castsi256_si128(bytes), _mm256_extracti128_si256(bytes, 1));
}
inline I unpack(const uint8_t* x, Codes bytes, U bits) {
    const __m256i all = _mm256_broadcastsi128_si256(_mm_loadu_si128(reinterpret_cast<const __m128i*>(x)));
    return (I)_mm256_srlv_epi32(_mm256_shuffle_epi8(all, (__m256i)bytes), (__m256i)bits);
}

// Every processor with BMI2 has LZCNT, for which compilers before GCC 11 cannot ask.
bool supported() {
    return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("bmi") && __builtin_cpu_supports("bmi2") &&
           __builtin_cpu_supports("popcnt") && __builtin_cpu_supports("fma");
}

}  // namespace
#include "blocks.inl"

#if defined(__clang__)
#pragma clang attribute pop
#endif

const Blocks blocks_avx2 = table("avx2", supported);

#else

const Blocks blocks_avx2 = unavailable("avx2");

#endif
