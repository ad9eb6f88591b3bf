// 1-bit sign compression with one scale per segment: encoding, residual, decoding, sums and majority vote.
//
// Segments need not be aligned to bytes or blocks. Each block is therefore processed in pieces that lie within one
// segment. A piece that starts inside a byte ends at the next byte at the latest, and takes the scalar path.
#include <algorithm>
#include <cmath>
#include <cstring>
#include <vector>

#include "magnitude.h"
#include "parts.h"

namespace {

// The segments of a buffer of n elements.
struct Segments {
    const int64_t* at;
    int64_t count;

    // Validates the bounds, because a bound beyond n would cause an out-of-bounds access.
    Segments(Bounds bounds, int64_t scales, int64_t n) : at(bounds.data), count(scales) {
        require(bounds.size == count + 1);
        if (at[0] != 0 || at[count] != n || !std::is_sorted(at, at + count + 1)) throw Refused{BOUNDS, n};
    }

    // Returns the segment that holds element i.
    int64_t of(int64_t i) const { return std::upper_bound(at, at + count + 1, i) - at - 1; }
};

// Runs work(segment, i, length) for the pieces of begin..end. A piece lies in one segment and one block, and either
// starts on a byte boundary or does not cross one.
template <typename Work>
void for_pieces(const Segments& segments, int64_t begin, int64_t end, const Work& work) {
    int64_t segment = begin < end ? segments.of(begin) : 0;
    for (int64_t i = begin; i < end;) {
        while (segments.at[segment + 1] <= i) ++segment;
        int64_t stop = std::min({end, segments.at[segment + 1], (i / BLOCK + 1) * BLOCK});
        if (i % 8) stop = std::min(stop, (i + 7) / 8 * 8);
        work(segment, i, stop - i);
        i = stop;
    }
}

// Sums the magnitudes in float64. This is the fallback when a float32 sum of 16 of them overflows.
double large_sum(const float* g, const SignTerms* terms, const float* e, float scale, const float* c, int64_t n) {
    double sum = 0;
    for (int64_t i = 0; i < n; ++i) {
        const float x = terms ? sum_at(g, *terms, i) : g[i];
        sum += std::fabs(c ? c[i] : e ? x + (e[i] - std::copysign(scale, e[i])) : x);
    }
    return sum;
}

// The sums of magnitudes per segment and block. Summing per block makes the result independent of the threads.
class Sums {
  public:
    explicit Sums(int64_t n, const Segments& segments)
        : segments_(segments), sums_((n + BLOCK - 1) / BLOCK + segments.count, 0.0) {}

    // Each (block, segment) pair has its own slot, in buffer order.
    double& of(int64_t segment, int64_t i) { return sums_[i / BLOCK + segment]; }

    // Writes the mean magnitude of each segment. Returns false if any is not finite.
    bool means(float* scales) const {
        bool finite = true;
        for (int64_t s = 0; s < segments_.count; ++s) {
            const int64_t begin = segments_.at[s];
            const int64_t end = segments_.at[s + 1];
            double sum = 0;
            for (int64_t block = begin / BLOCK; block * BLOCK < end; ++block) sum += sums_[block + s];
            scales[s] = end > begin ? static_cast<float>(sum / static_cast<double>(end - begin)) : 0;
            finite &= std::isfinite(scales[s]);
        }
        return finite;
    }

  private:
    const Segments segments_;
    std::vector<double> sums_;
};

// Implements add_sign, or add_sign_sum if `all` holds the payloads of the whole buffer.
void encode(const Run& run, Array<const float> g, const SignTerms* all, Maybe<const float> e,
            Maybe<const float> e_scales, Maybe<float> c, Bounds bounds, Array<uint8_t> bits, Array<float> scales) {
    const int64_t n = g.size;
    require_update(g, e, c);
    require(bits.size == (n + 7) / 8 && !e == !e_scales && e_scales.fits(scales.size));
    const Segments segments(bounds, scales.size, n);
    const int32_t threads = run.threads(n);
    const bool streams = run.streams(n) && c.data != g.data;
    Sums sums(n, segments);
    for_parts(threads, [&](int32_t part) {
        for_pieces(segments, part_begin(n, threads, part), part_begin(n, threads, part + 1),
                   [&](int64_t segment, int64_t i, int64_t length) {
                       // A piece that starts inside a byte writes its bits to `byte`, which is merged in below.
                       uint8_t byte = 0;
                       uint8_t* const to = i % 8 ? &byte : bits.from(i / 8);
                       double sum = 0;
                       const float scale = e ? e_scales.data[segment] : 0;
                       SignTerms piece_terms = all ? *all : SignTerms{};
                       if (all) {
                           piece_terms.bits += i / 8;
                           piece_terms.skip = i % 8;
                           piece_terms.steps += segment;
                       }
                       const SignTerms* const terms = all ? &piece_terms : nullptr;
                       run.blocks.sign(g.from(i), terms, e.from(i), scale, c.from(i), length, to, &sum, streams);
                       if (!std::isfinite(sum)) sum = large_sum(g.from(i), terms, e.from(i), scale, c.from(i), length);
                       if (i % 8) bits.data[i / 8] |= static_cast<uint8_t>(byte << (i % 8));
                       sums.of(segment, i) += sum;
                   });
    });
    if (!sums.means(scales.data)) throw Refused{NOT_FINITE};
}

// Runs work(bits, scale, out, length) for each piece of a payload that is decoded to `out`.
template <typename Work>
void decode(const Run& run, Array<const uint8_t> bits, Bounds bounds, Array<const float> scales, Array<float> out,
            const Work& work) {
    const int64_t n = out.size;
    require(bits.size == (n + 7) / 8);
    const Segments segments(bounds, scales.size, n);
    const int32_t threads = run.threads(n);
    for_parts(threads, [&](int32_t part) {
        for_pieces(segments, part_begin(n, threads, part), part_begin(n, threads, part + 1),
                   [&](int64_t segment, int64_t i, int64_t length) {
                       // A piece that starts inside a byte gets a copy of it with the piece's first bit at 0.
                       const uint8_t shifted = static_cast<uint8_t>(bits.data[i / 8] >> (i % 8));
                       work(i % 8 ? &shifted : bits.from(i / 8), scales.data[segment], out.from(i), length);
                   });
    });
}

}  // namespace

void add_sign(const Run& run, Array<const float> g, Maybe<const float> e, Maybe<const float> e_scales, Maybe<float> c,
              Bounds bounds, Array<uint8_t> bits, Array<float> scales) {
    encode(run, g, nullptr, e, e_scales, c, bounds, bits, scales);
}

void add_sign_sum(const Run& run, Array<const float> g, double weight, Array<const uint8_t, 2> rows,
                  Array<const float, 2> steps, Maybe<const float> e, Maybe<const float> e_scales, Maybe<float> c,
                  Bounds bounds, Array<uint8_t> bits, Array<float> scales) {
    const int64_t m = rows.rows;
    require(m > 0 && rows.size == m * bits.size && steps.rows == m && steps.size == m * scales.size);
    const SignTerms terms{static_cast<float>(weight), m, rows.data, bits.size, 0, steps.data, scales.size};
    encode(run, g, &terms, e, e_scales, c, bounds, bits, scales);
}

void sign_residual(const Run& run, Array<const float> c, Bounds bounds, Array<const float> scales, Array<float> out) {
    const int64_t n = c.size;
    require(out.size == n);
    const Segments segments(bounds, scales.size, n);
    const int32_t threads = run.threads(n);
    for_parts(threads, [&](int32_t part) {
        for_pieces(segments, part_begin(n, threads, part), part_begin(n, threads, part + 1),
                   [&](int64_t segment, int64_t i, int64_t length) {
                       run.blocks.unsign(c.from(i), scales.data[segment], out.from(i), length);
                   });
    });
}

void add_signs(const Run& run, Array<const uint8_t> bits, Bounds bounds, Array<const float> scales, double weight,
               Array<float> out) {
    decode(run, bits, bounds, scales, out, [&](const uint8_t* from, float scale, float* to, int64_t length) {
        run.blocks.add_signs(from, static_cast<float>(weight) * scale, to, length);
    });
}

void write_signs(const Run& run, Array<const uint8_t> bits, Bounds bounds, Array<const float> scales,
                 Array<float> out) {
    decode(run, bits, bounds, scales, out, [&](const uint8_t* from, float scale, float* to, int64_t length) {
        run.blocks.write_signs(from, scale, to, length, run.streams(out.size));
    });
}

// Bit-sliced counters: plane p holds bit p of 64 counts, so that a row is added to all 64 at once.
void majority(const Run& run, Array<const uint8_t, 2> rows, Array<uint8_t> out) {
    const int64_t m = rows.rows;
    const int64_t nbytes = out.size;
    require(m > 0 && rows.size == m * nbytes);
    const int32_t threads = run.threads(rows.size);
    const int planes = 64 - __builtin_clzll(static_cast<uint64_t>(m));  // the bits of the largest count, m
    const uint64_t half = static_cast<uint64_t>(m) / 2;
    for_parts(threads, [&](int32_t part) {
        for_blocks(part_begin(nbytes, threads, part), part_begin(nbytes, threads, part + 1),
                   [&](int64_t first, int64_t length) {
                       for (int64_t at = first; at < first + length; at += 8) {
                           const size_t width = static_cast<size_t>(std::min<int64_t>(8, nbytes - at));
                           uint64_t plane[64] = {};
                           for (int64_t row = 0; row < m; ++row) {
                               uint64_t carry = 0;
                               std::memcpy(&carry, rows.from(row * nbytes + at), width);
                               // Add the row's 64 votes to the counters with a ripple carry.
                               for (int p = 0; carry; ++p) {
                                   const uint64_t both = plane[p] & carry;
                                   plane[p] ^= carry;
                                   carry = both;
                               }
                           }
                           // count > half, from the highest bit down.
                           uint64_t greater = 0;
                           uint64_t equal_so_far = ~uint64_t{0};
                           for (int p = planes - 1; p >= 0; --p) {
                               const uint64_t bit = half >> p & 1 ? ~uint64_t{0} : 0;
                               greater |= equal_so_far & plane[p] & ~bit;
                               equal_so_far &= ~(plane[p] ^ bit);
                           }
                           std::memcpy(out.from(at), &greater, width);
                       }
                   });
    });
}
