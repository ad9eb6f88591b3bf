// Quantisation to a few bits per element, stochastic or to the nearest level, with one scale per group of elements.
#include <algorithm>

#include "magnitude.h"
#include "parts.h"

namespace {

// Returns the first element of a thread's part, aligned to groups of `size` elements.
int64_t group_begin(int64_t n, int64_t size, int32_t threads, int32_t part) {
    const int64_t groups = (n + size - 1) / size;
    return std::min(n, groups * part / threads * size);
}

// Checks the format parameters, and that `codes` and `scales` have the sizes for n elements.
void require_format(int64_t n, int64_t width, int64_t block, int64_t codes, int64_t scales) {
    require(width >= 2 && width <= 8 && block >= 8 && block <= std::numeric_limits<int32_t>::max() && block % 8 == 0);
    require(codes == (n + 7) / 8 * width && scales == (n + block - 1) / block);
}

// The same for m rows of nearest rounding. Returns the number of blocks in a row.
int64_t require_rounded(int64_t n, int64_t width, int64_t m, int64_t codes, int64_t scales, int64_t key) {
    require(width >= 1 && width <= 8 && key >= 0 && key <= UINT32_MAX);
    const int64_t size = rounding_block(width);
    const int64_t blocks = (n + size - 1) / size;
    require(m > 0 && codes == m * blocks * size / 8 * width && scales == m * blocks);
    return blocks;
}

}  // namespace

void add_quantize(const Run& run, Array<const float> g, Maybe<const float> e, Maybe<float> c, int64_t width,
                  int64_t size, uint64_t key, Array<uint8_t> codes, Array<float> scales) {
    const Blocks& blocks = run.blocks;
    const int64_t n = g.size;
    require_update(g, e, c);
    require_format(n, width, size, codes.size, scales.size);
    const int32_t threads = run.threads(n);
    const uint32_t top = largest_of_parts(threads, [&](int32_t part) {
        float total[BLOCK];
        uint32_t largest = 0;
        const int64_t stop = group_begin(n, size, threads, part + 1);
        for (int64_t begin = group_begin(n, size, threads, part); begin < stop; begin += size) {
            const int64_t end = std::min(begin + size, n);
            // The first pass adds the residual and finds the group's scale. The second pass rounds.
            uint32_t group_max = 0;
            for_blocks(begin, end, [&](int64_t i, int64_t length) {
                group_max = std::max(group_max, blocks.add(g.from(i), e.from(i), c ? c.from(i) : total, length));
            });
            largest = std::max(largest, group_max);
            if (largest >= INFINITE) break;
            scales.data[begin / size] = magnitude_of(group_max);
            for_blocks(begin, end, [&](int64_t i, int64_t length) {
                // Without c, `total` holds only the last block of a longer group, so recompute g + e.
                if (!c && end - begin > BLOCK) blocks.add(g.from(i), e.from(i), total, length);
                const int64_t next = i + length;
                blocks.quantize(c ? c.from(i) : total, length, i, static_cast<int>(width), magnitude_of(group_max),
                                key, codes.from(i / 8 * width), g.from(next), e ? e.from(next) : g.from(next));
            });
        }
        return largest;
    });
    if (top >= INFINITE) throw Refused{NOT_FINITE};
}

void add_dequantized(const Run& run, Array<const uint8_t> codes, Array<const float> scales, int64_t width,
                     int64_t size, double weight, Array<float> out) {
    const int64_t n = out.size;
    require_format(n, width, size, codes.size, scales.size);
    const int32_t threads = run.threads(n);
    for_parts(threads, [&](int32_t part) {
        const int64_t stop = group_begin(n, size, threads, part + 1);
        for (int64_t begin = group_begin(n, size, threads, part); begin < stop; begin += size)
            run.blocks.dequantize(codes.from(begin / 8 * width), codes.from(codes.size), static_cast<int>(width),
                                  scales.data[begin / size], static_cast<float>(weight), out.from(begin),
                                  std::min(size, n - begin));
    });
}

void write_dequantized(const Run& run, Array<const uint8_t> codes, Array<const float> scales, int64_t width,
                       int64_t size, Array<float> out) {
    const int64_t n = out.size;
    require_format(n, width, size, codes.size, scales.size);
    const int32_t threads = run.threads(n);
    // Decodes a block to `sum`, in ranges that each lie in one group and so have one scale.
    const auto add = [&](int64_t first, int64_t length, float* sum) {
        for (int64_t i = first, stop; i < first + length; i = stop) {
            stop = std::min(first + length, (i / size + 1) * size);
            run.blocks.dequantize(codes.from(i / 8 * width), codes.from(codes.size), static_cast<int>(width),
                                  scales.data[i / size], 1, sum + (i - first), stop - i);
        }
    };
    for_parts(threads, [&](int32_t part) {
        write_blocks(run.blocks, out.data, part_begin(n, threads, part), part_begin(n, threads, part + 1),
                     run.streams(n), add);
    });
}

void add_rounded(const Run& run, Array<const float> g, Maybe<const float> e, Maybe<float> residual, int64_t width,
                 Array<uint8_t> codes, Array<uint16_t> scales, int64_t adaptive, int64_t key) {
    const int64_t n = g.size;
    require_update(g, e, {});
    require(residual.fits(n));
    require_rounded(n, width, 1, codes.size, scales.size, key);
    const int32_t threads = run.threads(n);
    const uint32_t top = largest_of_parts(threads, [&](int32_t part) {
        const int64_t begin = part_begin(n, threads, part);
        const int64_t end = part_begin(n, threads, part + 1);
        return run.blocks.round_nearest(g.from(begin), e.from(begin), residual.from(begin), end - begin,
                                        static_cast<int>(width), adaptive != 0, static_cast<uint32_t>(key),
                                        codes.from(begin / 8 * width), scales.from(begin / rounding_block(width)));
    });
    if (top >= ROUNDING_LIMIT) throw Refused{NOT_FINITE};
}

void sum_rounded(const Run& run, Array<const uint8_t, 2> rows, Array<const uint16_t, 2> scales,
                 Maybe<const float> shares, int64_t width, double factor, Maybe<const float> base, double weight,
                 Array<float> out, int64_t key) {
    const int64_t n = out.size;
    const int64_t m = rows.rows;
    require(scales.rows == m && shares.fits(m) && base.fits(n));
    const int64_t blocks = require_rounded(n, width, m, rows.size, scales.size, key);
    const RoundedTerms terms{rows.data, scales.data, shares.data, m, blocks, static_cast<int>(width),
                             static_cast<uint32_t>(key), static_cast<float>(factor), static_cast<float>(weight)};
    const int32_t threads = run.threads(n);
    for_parts(threads, [&](int32_t part) {
        const int64_t begin = part_begin(n, threads, part);
        const int64_t end = part_begin(n, threads, part + 1);
        run.blocks.sum_rounded(terms, begin, end - begin, base.from(begin), out.from(begin),
                               run.streams(n) && base.data != out.data);
    });
}
