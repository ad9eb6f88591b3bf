// Any processor: four lanes, with whatever vector instructions the compiler finds.
// blocks.inl, quantize.inl and geometric_levels.inl say what each of these primitives must compute.
#include "blocks.h"

namespace {
constexpr int W = 4;
}
#include "lanes.inl"

namespace {

inline uint32_t at_least(I a, I b) {
    uint32_t mask = 0;
    const I yes = a >= b;
    for (int i = 0; i < W; ++i) mask |= static_cast<uint32_t>(yes[i] & 1) << i;
    return mask;
}

inline uint32_t negative(F x) {
    uint32_t mask = 0;
    const I bits = (I)x;
    for (int i = 0; i < W; ++i) mask |= static_cast<uint32_t>(bits[i] < 0) << i;
    return mask;
}

inline void stream(float* p, F x) { *reinterpret_cast<Unaligned*>(p) = x; }

inline F multiply_add(F a, F b, F c) { return a * b + c; }

inline F look_up(const ByteTable& table, const uint8_t* bytes, int i) {
    return *reinterpret_cast<const Unaligned*>(table[bytes[i / 2]] + i % 2 * W);
}

inline Shorts to_shorts(I x) { return __builtin_convertvector(x, Shorts); }
inline I from_shorts(Shorts x) { return __builtin_convertvector(x, I); }

inline Halves high_products(Halves x, Halves y) {
    for (int i = 0; i < 2 * W; ++i) x[i] = static_cast<uint16_t>(uint32_t{x[i]} * y[i] >> 16);
    return x;
}

// The only caller passes a y whose 16-bit halves are all equal, so y[0] stands for all of them.
inline U first_halves(U x, U y) {
    return U{(x[0] & 0xffff) | y[0] << 16, x[0] >> 16 | y[0] << 16,
             (x[1] & 0xffff) | y[0] << 16, x[1] >> 16 | y[0] << 16};
}
inline U second_halves(U x, U y) { return first_halves(U{x[2], x[3]}, y); }

inline Codes narrow(const I* x) {
    Codes bytes;
    for (int i = 0; i < 4; ++i) {
        const I at_least_min = x[i] < -128 ? I{} - 128 : x[i];
        const I saturated = at_least_min > 127 ? I{} + 127 : at_least_min;
        for (int j = 0; j < W; ++j) bytes[i * W + j] = static_cast<uint8_t>(saturated[j]);
    }
    return bytes;
}
inline Codes in_order(Codes x) { return x; }
inline Packed pack_fours(Codes x) { return __builtin_convertvector((Halves)x | (Halves)x >> 4, Packed); }
inline I unpack(const uint8_t* x, Codes bytes, U bits) {
    I codes;
    for (int i = 0; i < W; ++i) codes[i] = (x[bytes[4 * i]] | x[bytes[4 * i + 1]] << 8) >> bits[i];
    return codes;
}

}  // namespace
#include "blocks.inl"

const Blocks blocks_portable = table("portable", [] { return true; });
