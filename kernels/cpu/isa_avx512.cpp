// x86-64 with AVX-512 F, BW, DQ and VL.
// blocks.inl, quantize.inl and geometric_levels.inl say what each of these primitives must compute.
#include "blocks.h"

#if defined(__x86_64__)

#if defined(__clang__)
#include <immintrin.h>
#pragma clang attribute push( \
    __attribute__((target("avx512f,avx512bw,avx512dq,avx512vl,avx2,bmi,bmi2,lzcnt,popcnt"))), apply_to = function)
#else
#pragma GCC target("avx512f,avx512bw,avx512dq,avx512vl,avx2,bmi,bmi2,lzcnt,popcnt")
#include <immintrin.h>
#endif

namespace {
constexpr int W = 16;
}
#include "lanes.inl"

namespace {

inline uint32_t at_least(I a, I b) { return _mm512_cmpge_epi32_mask((__m512i)a, (__m512i)b); }

inline uint32_t negative(F x) { return _mm512_movepi32_mask((__m512i)x); }

// Two halves need only 32-byte alignment, and the processor combines them into one write.
inline void stream(float* p, F x) {
    _mm256_stream_ps(p, _mm512_maskz_extractf32x8_ps(0xff, x, 0));
    _mm256_stream_ps(p + 8, _mm512_maskz_extractf32x8_ps(0xff, x, 1));
}

inline F multiply_add(F a, F b, F c) { return _mm512_fmadd_ps(a, b, c); }

inline F look_up(const ByteTable& table, const uint8_t* bytes, int i) {
    const __m512 first = _mm512_maskz_broadcast_f32x8(0xffff, _mm256_load_ps(table[bytes[2 * i]]));
    return _mm512_mask_broadcast_f32x8(first, 0xff00, _mm256_load_ps(table[bytes[2 * i + 1]]));
}

inline Shorts to_shorts(I x) { return (Shorts)_mm512_maskz_cvtepi32_epi16(0xffff, (__m512i)x); }
inline I from_shorts(Shorts x) { return (I)_mm512_maskz_cvtepu16_epi32(0xffff, (__m256i)x); }

// The all-ones masks avoid warnings that GCC 12 emits in its own header for the unmasked intrinsics.
inline Halves high_products(Halves x, Halves y) { return (Halves)_mm512_mulhi_epu16((__m512i)x, (__m512i)y); }

inline U first_halves(U x, U y) { return (U)_mm512_maskz_unpacklo_epi16(~0u, (__m512i)x, (__m512i)y); }
inline U second_halves(U x, U y) { return (U)_mm512_maskz_unpackhi_epi16(~0u, (__m512i)x, (__m512i)y); }

inline Codes narrow(const I* x) {
    const __m512i first = _mm512_maskz_packs_epi32(~0u, (__m512i)x[0], (__m512i)x[1]);
    const __m512i second = _mm512_maskz_packs_epi32(~0u, (__m512i)x[2], (__m512i)x[3]);
    return (Codes)_mm512_maskz_packs_epi16(~0ull, first, second);
}
// The packs of narrow() work within each 128 bits, so its 4 x 4 groups of four bytes must be transposed.
inline Codes in_order(Codes x) {
    const __m512i order = _mm512_setr_epi32(0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15);
    return (Codes)_mm512_maskz_permutexvar_epi32(0xffff, order, (__m512i)x);
}
inline Packed pack_fours(Codes x) {
    const Halves pairs = (Halves)in_order(x);
    return __builtin_convertvector(pairs | pairs >> 4, Packed);
}

inline I unpack(const uint8_t* x, Codes bytes, U bits) {
    const __m512i all = _mm512_maskz_broadcast_i32x4(0xffff, _mm_loadu_si128(reinterpret_cast<const __m128i*>(x)));
    return (I)_mm512_maskz_srlv_epi32(0xffff, _mm512_maskz_shuffle_epi8(~0ull, all, (__m512i)bytes), (__m512i)bits);
}

// Every processor with BMI2 has LZCNT, for which compilers before GCC 11 cannot ask.
bool supported() {
    return __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
           __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl") &&
           __builtin_cpu_supports("bmi2");
}

}  // namespace
#include "blocks.inl"

#if defined(__clang__)
#pragma clang attribute pop
#endif

const Blocks blocks_avx512 = table("avx512", supported);

#else

const Blocks blocks_avx512 = unavailable("avx512");

#endif
