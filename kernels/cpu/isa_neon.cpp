// 64-bit Arm with NEON, which every such processor has.
// blocks.inl, quantize.inl and geometric_levels.inl say what each of these primitives must compute.
#include "blocks.h"

#if defined(__aarch64__) && defined(__AARCH64EL__)

#include <arm_neon.h>

namespace {
constexpr int W = 4;
}
#include "lanes.inl"

namespace {

// NEON has no instruction that gathers one bit of each lane. Each lane keeps its own bit instead, and they are added.
inline uint32_t mask_of(I is_set) { return vaddvq_u32((uint32x4_t)(is_set & I{1, 2, 4, 8})); }

inline uint32_t at_least(I a, I b) { return mask_of(a >= b); }

inline uint32_t negative(F x) { return mask_of((I)x >> 31); }

inline void stream(float* p, F x) { *reinterpret_cast<Unaligned*>(p) = x; }

inline F multiply_add(F a, F b, F c) { return vfmaq_f32(c, a, b); }

inline F look_up(const ByteTable& table, const uint8_t* bytes, int i) {
    return vld1q_f32(table[bytes[i / 2]] + i % 2 * W);
}

inline Shorts to_shorts(I x) { return vmovn_u32((uint32x4_t)x); }
inline I from_shorts(Shorts x) { return (I)vmovl_u16(x); }

inline Halves high_products(Halves x, Halves y) {
    const uint32x4_t low = vmull_u16(vget_low_u16(x), vget_low_u16(y));
    const uint32x4_t high = vmull_high_u16(x, y);
    return vuzp2q_u16((uint16x8_t)low, (uint16x8_t)high);
}

inline U first_halves(U x, U y) { return (U)vzip1q_u16((uint16x8_t)x, (uint16x8_t)y); }
inline U second_halves(U x, U y) { return (U)vzip2q_u16((uint16x8_t)x, (uint16x8_t)y); }

inline Codes narrow(const I* x) {
    const uint16x8_t first = vuzp1q_u16((uint16x8_t)x[0], (uint16x8_t)x[1]);
    const uint16x8_t second = vuzp1q_u16((uint16x8_t)x[2], (uint16x8_t)x[3]);
    return vuzp1q_u8((uint8x16_t)first, (uint8x16_t)second);
}
inline Signed sign_bytes(const F* x) {
    const uint16x8_t first = vuzp2q_u16((uint16x8_t)x[0], (uint16x8_t)x[1]);
    const uint16x8_t second = vuzp2q_u16((uint16x8_t)x[2], (uint16x8_t)x[3]);
    return (Signed)vuzp2q_u8((uint8x16_t)first, (uint8x16_t)second);
}
inline Codes byte_magnitudes(Codes x) { return (Codes)vabsq_s8((Signed)x); }
inline Codes in_order(Codes x) { return x; }
inline Packed pack_fours(Codes x) { return vmovn_u16(vsraq_n_u16((uint16x8_t)x, (uint16x8_t)x, 4)); }
inline I unpack(const uint8_t* x, Codes bytes, U bits) {
    return (I)vshlq_u32((uint32x4_t)vqtbl1q_u8(vld1q_u8(x), bytes), -(I)bits);
}

inline F with_sign(F size, F sign) { return vbslq_f32(vdupq_n_u32(MAGNITUDE), size, sign); }

inline Heights upper_halves(F x, F y) { return vtrn2q_s16((int16x8_t)x, (int16x8_t)y); }

// Returns a bit for each of 64 bytes, which are 0 or 255. Each byte keeps its own bit, and neighbours are added thrice.
[[gnu::always_inline]] inline uint64_t word_of(Codes a, Codes b, Codes c, Codes d) {
    const Codes bits = {1, 2, 4, 8, 16, 32, 64, 128, 1, 2, 4, 8, 16, 32, 64, 128};
    const uint8x16_t fours = vpaddq_u8(vpaddq_u8(a & bits, b & bits), vpaddq_u8(c & bits, d & bits));
    return vgetq_lane_u64((uint64x2_t)vpaddq_u8(fours, fours), 0);
}

[[gnu::always_inline]] inline uint64_t negative_word(const F* x) {
    const auto bytes = [&](int first) __attribute__((always_inline)) { return (Codes)(sign_bytes(x + first) < 0); };
    return word_of(bytes(0), bytes(4), bytes(8), bytes(12));
}

[[gnu::always_inline]] inline uint64_t at_least_word(const I* x, I bar) {
    const auto bytes = [&](int first) __attribute__((always_inline)) {
        const I reached[4] = {x[first] >= bar, x[first + 1] >= bar, x[first + 2] >= bar, x[first + 3] >= bar};
        return narrow(reached);
    };
    return word_of(bytes(0), bytes(4), bytes(8), bytes(12));
}

}  // namespace
#include "blocks.inl"

const Blocks blocks_neon = table("neon", [] { return true; });

#else

const Blocks blocks_neon = unavailable("neon");

#endif
