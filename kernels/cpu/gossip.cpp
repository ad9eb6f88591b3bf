// The kernels of gossip: the two passes of lookahead, and the random rotations of top-k and of the mean's estimate.
#include <algorithm>
#include <array>
#include <vector>

#include "kernels.h"
#include "parts.h"

namespace {

constexpr int64_t DECODED = 1024;  // the elements that mix_sparse decodes at a time, which stay in the L1 cache

int64_t blocks_in(int64_t n, int64_t size) { return (n + size - 1) / size; }

// Returns the rotation's factor for each element of a block: 1 / sqrt(256), negated where its bit of `flips` is set.
std::array<float, ROTATED_BLOCK> factors_of(Array<const uint8_t> flips) {
    require(flips.size == ROTATED_BLOCK / 8);
    std::array<float, ROTATED_BLOCK> factors;
    for (int i = 0; i < ROTATED_BLOCK; ++i) factors[i] = flips.data[i / 8] >> i % 8 & 1 ? -0.0625f : 0.0625f;
    return factors;
}

// Runs work(begin, end) on each thread's part of the n elements.
template <typename Work>
void for_ranges(const Run& run, int64_t n, const Work& work) {
    const int32_t threads = run.threads(n);
    for_parts(threads, [&](int32_t part) { work(part_begin(n, threads, part), part_begin(n, threads, part + 1)); });
}

// Runs work(dealt, begin, end) on each thread's part of the blocks to which n elements are dealt out.
template <typename Work>
void for_dealt(const Run& run, int64_t n, Array<const uint8_t> flips, const Work& work) {
    const auto factors = factors_of(flips);
    const Dealt dealt{n, blocks_in(n, ROTATED_BLOCK), factors.data()};
    for_ranges(run, dealt.blocks * ROTATED_BLOCK,
               [&](int64_t begin, int64_t end) { work(dealt, begin / ROTATED_BLOCK, end / ROTATED_BLOCK); });
}

}  // namespace

void encode_difference(const Run& run, Array<const float> x, Array<const float> shared, Array<const float> residual,
                       Array<uint8_t> bits, Array<float> scales, Array<float> squares) {
    const int64_t n = x.size;
    require(shared.size == n && residual.size == n && bits.size == blocks_in(n, 8));
    require(scales.size == blocks_in(n, SIGN_BLOCK) && squares.size == scales.size);
    for_ranges(run, n, [&](int64_t begin, int64_t end) {
        run.blocks.encode_difference(x.data, shared.data, residual.data, begin, end, bits.data, scales.data,
                                     squares.data);
    });
}

void mix_lookahead(const Run& run, Array<const uint8_t, 2> rows, Array<const float, 2> scales,
                   Array<const int32_t> sources, Array<const float> weights, double step, double gain, double in_model,
                   double kept, Array<float> x, Array<float> shared, Array<float> pull, Array<float> trend,
                   Array<float> residual) {
    const int64_t n = x.size;
    const int64_t m = rows.rows;
    const int64_t nbytes = blocks_in(n, 8);
    const int64_t blocks = blocks_in(n, SIGN_BLOCK);
    require(shared.size == n && pull.size == n && trend.size == n && residual.size == n &&
            weights.size == sources.size);
    require(m > 0 && rows.size == m * nbytes && scales.rows == m && scales.size == m * blocks);
    const auto is_row = [m](int32_t source) { return 0 <= source && source < m; };
    if (!sources.size || !std::all_of(sources.data, sources.data + sources.size, is_row)) throw Refused{SOURCES, m};
    const Lookahead terms{rows.data, scales.data, nbytes, blocks, sources.data, weights.data, sources.size,
                          static_cast<float>(step), static_cast<float>(gain), static_cast<float>(in_model),
                          static_cast<float>(kept), x.data, shared.data, pull.data, trend.data, residual.data};
    for_ranges(run, n, [&](int64_t begin, int64_t end) { run.blocks.mix_lookahead(terms, begin, end); });
}

void store_difference(const Run& run, Array<const float> x, Array<const float> shared, Array<float> residual,
                      Array<float> squares) {
    require(shared.size == x.size && residual.size == x.size && squares.size == blocks_in(x.size, SIGN_BLOCK));
    for_ranges(run, x.size, [&](int64_t begin, int64_t end) {
        run.blocks.store_difference(x.data, shared.data, residual.data, begin, end, squares.data);
    });
}

void mix_sparse(const Run& run, Array<const int32_t> indices, Array<const float> values, Bounds starts, Bounds stops,
                Array<const float> weights, Maybe<const uint8_t> flips, double weight, double step, double gain,
                double in_model, double kept, Array<float> x, Array<float> shared, Array<float> pull,
                Array<float> trend, Array<float> residual) {
    const int64_t n = x.size;
    const int64_t k = indices.size;
    const int64_t count = weights.size;
    require(shared.size == n && pull.size == n && trend.size == n && residual.size == n);
    require(values.size == k && starts.size == count && stops.size == count);
    const auto factors = flips ? factors_of(flips) : std::array<float, ROTATED_BLOCK>{};
    const float own_weight = static_cast<float>(weight);
    const Lookahead terms{nullptr, nullptr, 0, 0, nullptr, &own_weight, 1,
                          static_cast<float>(step), static_cast<float>(gain), static_cast<float>(in_model),
                          static_cast<float>(kept), x.data, shared.data, pull.data, trend.data, residual.data};
    for_ranges(run, n, [&](int64_t begin, int64_t end) {
        // next[term] is the term's first entry that this thread has yet to add. The clamps make any bounds safe.
        std::vector<int64_t> next(count), stop(count);
        for (int64_t term = 0; term < count; ++term) {
            const int64_t start = std::clamp<int64_t>(starts.data[term], 0, k);
            stop[term] = std::clamp(stops.data[term], start, k);
            next[term] = std::lower_bound(indices.from(start), indices.from(stop[term]), begin) - indices.data;
        }
        for (int64_t first = begin; first < end; first += DECODED) {
            const uint64_t length = std::min(DECODED, end - first);
            alignas(64) float decoded[2][DECODED] = {};  // the node's own payload, and its neighbours' sum
            for (int64_t term = 0; term < count; ++term) {
                float* const sum = decoded[term > 0];
                const float term_weight = weights.data[term];
                int64_t j = next[term];
                // As an unsigned number, an index before `first` fails the test too.
                for (; j < stop[term] && static_cast<uint64_t>(indices.data[j] - first) < length; ++j)
                    sum[indices.data[j] - first] += term_weight * values.data[j];
                next[term] = j;
            }
            if (flips)  // All nodes share the basis, so one rotation serves the whole sum.
                for (float* sum : decoded)
                    run.blocks.rotate_blocks(sum, factors.data(), true, sum, length - length % ROTATED_BLOCK);
            run.blocks.mix_decoded(terms, decoded[0], decoded[1], first, first + length);
        }
    });
}

void rotate_blocks(const Run& run, Array<const float> x, Array<const uint8_t> flips, int64_t inverse,
                   Array<float> out) {
    require(out.size == x.size && (inverse == 0 || inverse == 1));
    const auto factors = factors_of(flips);
    const int64_t whole = x.size - x.size % ROTATED_BLOCK;
    for_ranges(run, whole, [&](int64_t begin, int64_t end) {
        run.blocks.rotate_blocks(x.from(begin), factors.data(), inverse, out.from(begin), end - begin);
    });
    for (int64_t i = whole; i < x.size; ++i) out.data[i] = x.data[i];
}

void encode_rotated(const Run& run, Array<const float> x, Array<const uint8_t> flips, Array<float> sent,
                    Array<uint8_t> bits, Array<uint16_t> scales) {
    require(sent.size == x.size && scales.size == blocks_in(x.size, ROTATED_BLOCK));
    require(bits.size == scales.size * (ROTATED_BLOCK / 8));
    for_dealt(run, x.size, flips, [&](const Dealt& dealt, int64_t begin, int64_t end) {
        run.blocks.encode_rotated(dealt, begin, end, x.data, sent.data, bits.data, scales.data);
    });
}

void add_rotated(const Run& run, Array<const uint8_t, 2> rows, Array<const uint16_t, 2> scales,
                 Array<const uint8_t> flips, Array<float> out) {
    const int64_t m = rows.rows;
    require(m > 0 && scales.rows == m && scales.size == m * blocks_in(out.size, ROTATED_BLOCK));
    require(rows.size == scales.size * (ROTATED_BLOCK / 8));
    for_dealt(run, out.size, flips, [&](const Dealt& dealt, int64_t begin, int64_t end) {
        run.blocks.add_rotated(dealt, begin, end, rows.data, scales.data, m, out.data);
    });
}
