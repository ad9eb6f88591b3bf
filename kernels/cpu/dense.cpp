// Uncompressed floats: a weighted sum that also checks finiteness, and conversion to and from 16 bits.
#include "kernels.h"
#include "parts.h"

static bool is_flag(int64_t x) { return x == 0 || x == 1; }

int64_t scale_add(const Run& run, Array<const float> x, double weight, Maybe<const float> y, Maybe<float> out,
                  int64_t streams) {
    const int64_t n = x.size;
    require(y.fits(n) && out.fits(n) && is_flag(streams));
    const int32_t threads = run.threads(n);
    const uint32_t top = largest_of_parts(threads, [&](int32_t part) {
        const int64_t i = part_begin(n, threads, part);
        const int64_t length = part_begin(n, threads, part + 1) - i;
        return run.blocks.scale_add(x.from(i), static_cast<float>(weight), y.from(i), out.from(i), length, streams);
    });
    return top < INFINITE;
}

void to_halves(const Run& run, Array<const float> x, double weight, Maybe<const uint16_t> y, int64_t bf16,
               Array<uint16_t> out, Maybe<float> rounded) {
    const int64_t n = x.size;
    require(y.fits(n) && out.size == n && rounded.fits(n) && is_flag(bf16));
    const int32_t threads = run.threads(n);
    for_parts(threads, [&](int32_t part) {
        const int64_t i = part_begin(n, threads, part);
        const int64_t length = part_begin(n, threads, part + 1) - i;
        run.blocks.to_halves(x.from(i), static_cast<float>(weight), y.from(i), bf16, out.from(i), rounded.from(i),
                             length);
    });
}

void from_halves(const Run& run, Array<const uint16_t> x, int64_t bf16, Array<float> out, int64_t streams) {
    const int64_t n = x.size;
    require(out.size == n && is_flag(bf16) && is_flag(streams));
    const int32_t threads = run.threads(n);
    for_parts(threads, [&](int32_t part) {
        const int64_t i = part_begin(n, threads, part);
        const int64_t length = part_begin(n, threads, part + 1) - i;
        run.blocks.from_halves(x.from(i), bf16, out.from(i), length, streams);
    });
}
