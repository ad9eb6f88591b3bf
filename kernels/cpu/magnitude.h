// Integer keys that order floats by magnitude: the 31 bits below the sign.
#pragma once
#include <cstdint>
#include <cstring>
#include <limits>

#include "kernels.h"

constexpr float GREATEST = std::numeric_limits<float>::max();

inline uint32_t key_of(float x) {
    uint32_t bits;
    std::memcpy(&bits, &x, 4);
    return bits & MAGNITUDE;
}

inline float magnitude_of(uint32_t key) {
    float x;
    std::memcpy(&x, &key, 4);
    return x;
}

// Validates the update g, the error-feedback residual e, and the output c for the next residual.
inline void require_update(const Array<const float>& g, const Maybe<const float>& e, const Maybe<float>& c) {
    require(g.size <= std::numeric_limits<int32_t>::max() && e.fits(g.size) && c.fits(g.size));
    if (c.data && c.data == e.data && g.size) throw Refused{RESIDUAL_WRITTEN};
}
