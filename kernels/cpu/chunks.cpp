// Chunked top-k with quantised values. hpc_fl/compression/backends/chunks.py defines the format.
//
// The previous chunk's threshold predicts this chunk's k-th magnitude. The pass that computes g + e collects the
// elements above a slightly lower bound, and bisection among them finds a threshold that selects k. If there are
// too few candidates, the chunk is scanned again with a lower bound; by then it is in the L1 cache.
#include <algorithm>
#include <cmath>
#include <numeric>

#include "magnitude.h"
#include "parts.h"

namespace {

constexpr int64_t ROOM = BLOCK + 16;  // padded, so that whole vectors can be counted
constexpr int FIT_ITERATIONS = 2;

// Each chunk of `size` elements sends `keep`. A code has `bits` bits of the value and `low` bits of the index gap.
struct Format {
    int64_t n, size, keep;
    int32_t bits, low;

    Format(int64_t n, int64_t size, int64_t keep, int64_t bits)
        : n(n), size(size), keep(std::min(keep, size)), bits(static_cast<int32_t>(bits)) {
        require(size >= 8 && size <= BLOCK && size % 8 == 0 && keep >= 8 && keep <= BLOCK && keep % 8 == 0);
        require(bits >= 1 && bits <= 8 && n >= 0 && n <= std::numeric_limits<int32_t>::max());
        // This is low_bits of chunks.py: the bit length of size / keep, less 2.
        low = std::max(0, 30 - __builtin_clz(static_cast<uint32_t>(std::max(size / keep, int64_t{1}))));
    }

    int64_t chunks() const { return (n + size - 1) / size; }
    int64_t sent() const { return n / size * keep + std::min(keep, n % size); }
    int64_t width() const { return bits + low; }
    int64_t first_byte(int64_t chunk) const { return chunk * keep / 8 * width(); }
    void require_sizes(int64_t codes, int64_t scales, int64_t elements) const {
        require(codes == (sent() * width() + 7) / 8 && scales == chunks() && elements == sent());
    }

    // Computes the nearest level of each magnitude. Processes up to 15 extra elements to fill whole vectors.
    void find_levels(const float* magnitudes, int64_t count, float scale, int32_t* levels) const {
        // Round magnitude / scale to `mantissa` bits, and count such floats from 1, whose exponent field is 127.
        const int32_t mantissa = bits / 2;
        const int32_t dropped = 23 - mantissa;
        const int32_t highest = (1 << (bits - 1)) - 1;
        for (int64_t j = 0; j < (count + 15) / 16 * 16; ++j) {
            const uint32_t key = key_of(magnitudes[j] / scale) + (1u << (dropped - 1));
            const int32_t nearest = static_cast<int32_t>(key >> dropped) - (127 << mantissa);
            const int32_t positive = nearest > 0 ? nearest : 0;
            levels[j] = positive < highest ? positive : highest;
        }
    }
    // Returns the multiple of the scale that a level stands for.
    float factor(int32_t level) const {
        return magnitude_of(static_cast<uint32_t>(level + (127 << bits / 2)) << (23 - bits / 2));
    }
    float value(int32_t level, float scale) const { return std::min(factor(level) * scale, GREATEST); }

    // Returns the least-squares scale of the magnitudes, and writes their levels at that scale.
    float fit(const float* magnitudes, int64_t count, int32_t* levels) const {
        if (!count) return 0;
        if (bits == 1) {  // there is one level, whose best scale is the mean
            std::fill(levels, levels + count, 0);
            return static_cast<float>(std::accumulate(magnitudes, magnitudes + count, 0.0) / count);
        }
        // Start from the smallest magnitude, which four independent minima find faster than one.
        float least[4] = {magnitudes[0], magnitudes[0], magnitudes[0], magnitudes[0]};
        for (int64_t j = 0; j < count / 4 * 4; ++j) least[j % 4] = std::min(least[j % 4], magnitudes[j]);
        float scale = std::min(std::min(least[0], least[1]), std::min(least[2], least[3]));
        for (int64_t j = count / 4 * 4; j < count; ++j) scale = std::min(scale, magnitudes[j]);
        // Alternate between the nearest levels for the scale, and the least-squares scale for the levels.
        for (int turn = 0; turn < FIT_ITERATIONS; ++turn) {
            find_levels(magnitudes, count, scale, levels);
            double sum = 0, squares = 0;
            for (int64_t j = 0; j < count; ++j) {
                const double multiple = factor(levels[j]);
                sum += magnitudes[j] * multiple;
                squares += multiple * multiple;
            }
            scale = static_cast<float>(sum / squares);
        }
        find_levels(magnitudes, count, scale, levels);
        return scale;
    }
};

// Selects the k largest non-zero magnitudes of a chunk. `bar` holds the previous chunk's threshold on entry, and
// this chunk's on return. Returns false if an element is not finite.
bool select(const Blocks& blocks, const float* g, const float* e, float* c, int64_t n, int64_t k, uint32_t* bar,
            Found* found) {
    uint32_t lower = *bar;
    uint32_t top = 0;
    for (uint64_t step = 1 << 20;; step *= 8) {  // lower by 6 to 12%, then by half, then by more
        lower = lower > step ? lower - static_cast<uint32_t>(step) : 0;
        found->count = 0;
        top = blocks.select(g, e, c, n, 0, lower, INFINITE, found, false);
        if (top >= INFINITE) return false;
        if (found->count >= k) break;
        if (c) {  // c holds g + e now, and may be the memory of g, so the next scan reads c alone.
            g = c;
            e = nullptr;
            c = nullptr;
        }
    }
    const int64_t padded_count = (found->count + 15) / 16 * 16;
    // The padding is not counted, because the bounds are above 0.
    std::fill(found->values + found->count, found->values + padded_count, 0.0f);

    // Bisect for a threshold that selects k.
    for (uint32_t high = top + 1; high - lower > 1;) {
        const uint32_t middle = lower + (high - lower) / 2;
        int64_t above = 0, equal = 0;
        blocks.count(found->values, nullptr, padded_count, middle, &above, &equal);
        (above + equal >= k ? lower : high) = middle;  // At least k candidates always reach `lower`.
        if (above <= k && above + equal >= k) break;
    }
    *bar = lower;

    // Keep the candidates above the threshold, and the first ties.
    int64_t ties = lower ? k : 0;  // Zeros are never selected.
    int64_t taken = 0;
    for (int64_t j = 0; j < found->count; ++j) ties -= key_of(found->values[j]) > lower;
    for (int64_t j = 0; j < found->count; ++j) {
        const uint32_t key = key_of(found->values[j]);
        found->indices[taken] = found->indices[j];
        found->values[taken] = found->values[j];
        taken += key > lower || (key == lower && ties-- > 0);
    }
    found->count = taken;
    return true;
}

// Packs codes of up to 32 bits into a bit stream, writing four bytes at a time.
class Bits {
  public:
    explicit Bits(uint8_t* to) : to_(to) {}
    void add(uint32_t code, int64_t width) {
        word_ |= static_cast<uint64_t>(code) << used_;
        used_ += width;
        if (used_ < 32) return;
        const uint32_t whole = static_cast<uint32_t>(word_);
        std::memcpy(to_, &whole, 4);
        to_ += 4;
        word_ >>= 32;
        used_ -= 32;
    }
    void end() {
        for (; used_ > 0; used_ -= 8, word_ >>= 8) *to_++ = static_cast<uint8_t>(word_);
    }

  private:
    uint8_t* to_;
    uint64_t word_ = 0;
    int64_t used_ = 0;
};

}  // namespace

void add_chunks(const Run& run, Array<const float> g, Maybe<const float> e, Maybe<float> c, int64_t size, int64_t keep,
                int64_t bits, Array<uint8_t> codes, Array<float> scales, Array<int32_t> steps) {
    const Format format(g.size, size, keep, bits);
    require_update(g, e, c);
    format.require_sizes(codes.size, scales.size, steps.size);
    const int32_t threads = run.threads(g.size);
    const uint32_t top = largest_of_parts(threads, [&](int32_t part) {
        int32_t indices[ROOM], levels[ROOM];
        float values[ROOM], magnitudes[ROOM];
        uint32_t bar = 0;
        const int64_t stop = format.chunks() * (part + 1) / threads;
        for (int64_t chunk = format.chunks() * part / threads; chunk < stop; ++chunk) {
            const int64_t start = chunk * size;
            const int64_t length = std::min(size, g.size - start);
            const int64_t k = std::min(format.keep, length);
            Found found{indices, values, 0, BLOCK};
            if (!select(run.blocks, g.from(start), e.from(start), c.from(start), length, k, &bar, &found))
                return INFINITE;
            for (int64_t j = 0; j < found.count; ++j) magnitudes[j] = std::fabs(values[j]);
            std::fill(magnitudes + found.count, magnitudes + found.count + 16, 0.0f);
            const float scale = scales.data[chunk] = format.fit(magnitudes, found.count, levels);
            // Write each code and the residual. A chunk with fewer than k non-zeros is padded past its end.
            Bits packed(codes.from(format.first_byte(chunk)));
            int32_t last = -1;
            for (int64_t j = 0; j < k; ++j) {
                const bool is_there = j < found.count;
                const int32_t at = static_cast<int32_t>(is_there ? indices[j] : length + j - found.count);
                const int32_t gap = at - last - 1;
                const int32_t level = is_there ? levels[j] : 0;
                const int32_t sign = is_there && std::signbit(values[j]);
                packed.add(level | sign << (format.bits - 1) | (gap & ((1 << format.low) - 1)) << format.bits,
                           format.width());
                steps.data[chunk * format.keep + j] = 1 + (gap >> format.low);
                if (c && is_there)
                    c.data[start + at] = values[j] - std::copysign(format.value(level, scale), values[j]);
                last = at;
            }
            packed.end();
        }
        return uint32_t{0};
    });
    if (top >= INFINITE) throw Refused{NOT_FINITE};
}

void decode_chunks(const Run&, Array<const uint8_t> codes, Array<const float> scales, Array<const int32_t> ones,
                   int64_t n, int64_t size, int64_t keep, int64_t bits, Array<int32_t> indices, Array<float> values) {
    const Format format(n, size, keep, bits);
    format.require_sizes(codes.size, scales.size, ones.size);
    require(indices.size == ones.size && values.size == ones.size);
    const uint8_t* from = codes.data;
    uint64_t word = 0;  // the `bits_held` bits that have been read from `codes` but not yet decoded
    int64_t bits_held = 0;
    int64_t j = 0;
    int64_t previous_one = -1;
    for (int64_t chunk = 0; chunk < format.chunks(); ++chunk) {
        const int64_t start = chunk * size;
        const int64_t length = std::min(size, n - start);
        const int64_t k = std::min(format.keep, length);
        int64_t place = -1;
        for (const int64_t end = j + k; j < end; ++j) {
            for (; bits_held < format.width(); bits_held += 8) word |= static_cast<uint64_t>(*from++) << bits_held;
            const uint32_t code = word & ((1u << format.width()) - 1);
            word >>= format.width();
            bits_held -= format.width();
            // The gap's high bits are the zeros before its set bit in the unary code. Its low bits top the code.
            place += (ones.data[j] - previous_one - 1) * (1 << format.low) + (code >> format.bits) + 1;
            previous_one = ones.data[j];
            const uint32_t level = code & ((1u << (format.bits - 1)) - 1);
            const float value = place < length ? format.value(level, scales.data[chunk]) : 0;
            indices.data[j] = static_cast<int32_t>(start + place);
            values.data[j] = code >> (format.bits - 1) & 1 ? -value : value;
        }
        if (place >= length + k) throw Refused{SPARSE_INDEX, n};
    }
}
