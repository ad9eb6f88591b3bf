// Threshold sparsification: selects the elements above a given magnitude, in one pass.
#include <algorithm>
#include <cstring>
#include <vector>

#include "magnitude.h"
#include "parts.h"

int64_t add_threshold(const Run& run, Array<const float> g, Maybe<const float> e, Maybe<float> c, double tau,
                      Array<int32_t> indices, Array<float> values) {
    const int64_t n = g.size;
    require_update(g, e, c);
    require(tau >= 0 && indices.size == n && values.size == n);
    const int32_t threads = run.threads(n);
    // select takes the magnitudes from `bar` on, so the key after tau's selects those that exceed tau.
    const uint32_t bar = std::min(key_of(static_cast<float>(tau)), INFINITE) + 1;
    const bool streams = run.streams(n) && c.data != g.data;
    std::vector<Found> parts(threads);
    const uint32_t top = largest_of_parts(threads, [&](int32_t part) {
        const int64_t begin = part_begin(n, threads, part);
        const int64_t end = part_begin(n, threads, part + 1);
        Found found{indices.from(begin), values.from(begin), 0, end - begin};
        uint32_t largest = 0;
        for_blocks(begin, end, [&](int64_t i, int64_t length) {
            largest = std::max(
                largest, run.blocks.select(g.from(i), e.from(i), c.from(i), length, i, bar, bar, &found, streams));
        });
        parts[part] = found;
        return largest;
    });
    // Each thread has written its selection at the start of its own part. Close the gaps between them.
    int64_t total = 0;
    for (const Found& found : parts) {
        std::memmove(indices.from(total), found.indices, found.count * sizeof *found.indices);
        std::memmove(values.from(total), found.values, found.count * sizeof *found.values);
        total += found.count;
    }
    if (top >= INFINITE) throw Refused{NOT_FINITE};
    return total;
}
