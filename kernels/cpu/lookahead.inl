// The part of blocks.inl with the two passes of lookahead gossip. hpc_fl/compression/backends/lookahead.py has the
// formulas. A last block that is not whole is copied to a padded one. `shared` is named `public` in Python.
namespace {

constexpr int SIGN_VECTORS = SIGN_BLOCK / W;

// Adds every `step`-th vector, in the order of adding the second half to the first again and again.
template <int step = 1>
[[gnu::always_inline]] inline F vectors_by_halves(const F* x) {
    if constexpr (step == SIGN_VECTORS)
        return *x;
    else
        return vectors_by_halves<2 * step>(x) + vectors_by_halves<2 * step>(x + step);
}

// Sums a block in the reference's order: first across its vectors, and then across the lanes.
inline float sum_by_halves(const F (&x)[SIGN_VECTORS]) {
    F sum = vectors_by_halves(x);
#pragma GCC unroll 4
    for (int distance = W / 2; distance; distance /= 2) sum += exchanged(sum, distance);
    return sum[0];
}

// Returns the sign bits of a block's difference, and writes its mean magnitude and its sum of squares. `length` is the
// number of its elements without padding.
[[gnu::always_inline]] inline uint64_t encode_block(const float* x, const float* shared, const float* residual,
                                                    float length, float* scale, float* square) {
    F magnitudes[SIGN_VECTORS], squares[SIGN_VECTORS];
    uint64_t word = 0;
#pragma GCC unroll 16
    for (int k = 0; k < SIGN_VECTORS; ++k) {
        const F difference = (load(residual + k * W) + load(x + k * W)) - load(shared + k * W);
        magnitudes[k] = float_of(magnitude(difference));
        squares[k] = difference * difference;
        word |= static_cast<uint64_t>(negative(difference)) << k * W;
    }
    *scale = sum_by_halves(magnitudes) / length;
    *square = sum_by_halves(squares);
    return word;
}

void encode_difference(const float* x, const float* shared, const float* residual, int64_t begin, int64_t end,
                       uint8_t* bits, float* scales, float* squares) {
    int64_t i = begin;
    for (; i + SIGN_BLOCK <= end; i += SIGN_BLOCK) {
        for (int64_t j = i; j < i + SIGN_BLOCK; j += LINE) {
            prefetch(x + j);
            prefetch(shared + j);
            prefetch(residual + j);
        }
        const int64_t block = i / SIGN_BLOCK;
        const uint64_t word =
            encode_block(x + i, shared + i, residual + i, SIGN_BLOCK, scales + block, squares + block);
        __builtin_memcpy(bits + i / 8, &word, 8);
    }
    if (i == end) return;
    float last[3][SIGN_BLOCK] = {};
    const float* const inputs[] = {x, shared, residual};
    for (int k = 0; k < 3; ++k) __builtin_memcpy(last[k], inputs[k] + i, 4 * (end - i));
    const int64_t block = i / SIGN_BLOCK;
    const uint64_t word =
        encode_block(last[0], last[1], last[2], static_cast<float>(end - i), scales + block, squares + block);
    __builtin_memcpy(bits + i / 8, &word, (end - i + 7) / 8);
}

// Returns the block's sum of squares.
[[gnu::always_inline]] inline float store_block(const float* x, const float* shared, float* residual) {
    F squares[SIGN_VECTORS];
#pragma GCC unroll 16
    for (int k = 0; k < SIGN_VECTORS; ++k) {
        const F difference = (load(residual + k * W) + load(x + k * W)) - load(shared + k * W);
        store(residual + k * W, difference);
        squares[k] = difference * difference;
    }
    return sum_by_halves(squares);
}

void store_difference(const float* x, const float* shared, float* residual, int64_t begin, int64_t end,
                      float* squares) {
    int64_t i = begin;
    for (; i + SIGN_BLOCK <= end; i += SIGN_BLOCK) {
        for (int64_t j = i; j < i + SIGN_BLOCK; j += LINE) {
            prefetch(x + j);
            prefetch(shared + j);
            prefetch(residual + j);
        }
        squares[i / SIGN_BLOCK] = store_block(x + i, shared + i, residual + i);
    }
    if (i == end) return;
    float last[3][SIGN_BLOCK] = {};
    const float* const inputs[] = {x, shared, residual};
    for (int k = 0; k < 3; ++k) __builtin_memcpy(last[k], inputs[k] + i, 4 * (end - i));
    squares[i / SIGN_BLOCK] = store_block(last[0], last[1], last[2]);
    __builtin_memcpy(residual + i, last[2], 4 * (end - i));
}

[[gnu::always_inline]] inline void store_mixed(const Lookahead& terms, int64_t i, F shared, F pull, F trend, F rest) {
    store(terms.x + i, shared + terms.step * pull + terms.gain * trend + terms.in_model * rest);
    store(terms.shared + i, shared);
    store(terms.pull + i, pull);
    store(terms.trend + i, trend);
    store(terms.residual + i, terms.kept * rest);
}

// Mixes four vectors from element i of `terms`, whose signs and scales are those of element `at` of the payloads.
// Only `nbytes` bytes of signs are read.
[[gnu::always_inline]] inline void mix_vectors(const Lookahead& terms, int64_t i, int64_t at, int64_t nbytes) {
    F rest[4], shared[4], pull[4], trend[4];
    for (int k = 0; k < 4; ++k) {
        shared[k] = load(terms.shared + i + k * W);
        pull[k] = load(terms.pull + i + k * W);
        trend[k] = load(terms.trend + i + k * W) * 0.5f;
        rest[k] = (load(terms.residual + i + k * W) + load(terms.x + i + k * W)) - shared[k];
    }
    // Decodes the payload sources[place], and adds it to the state. The first is the node's own.
    const auto take = [&](int64_t place, auto is_own) {
        const int64_t source = terms.sources[place];
        const float weight = terms.weights[place];
        const float scale = terms.scales[source * terms.blocks + at / SIGN_BLOCK];
        uint64_t word = 0;
        __builtin_memcpy(&word, terms.rows + source * terms.nbytes + at / 8, nbytes);
        for (int k = 0; k < 4; ++k) {
            const F sent = flipped(scale - F{}, static_cast<uint32_t>(word >> k * W));
            const F weighted = weight * sent;
            if (is_own) {
                rest[k] -= sent;
                shared[k] += sent;
            }
            pull[k] += is_own ? (weight - 1) * sent : weighted;
            trend[k] += weighted;
        }
    };
    take(0, true);
    for (int64_t place = 1; place < terms.count; ++place) take(place, false);
    for (int k = 0; k < 4; ++k) store_mixed(terms, i + k * W, shared[k], pull[k], trend[k], rest[k]);
}

// Runs mix(terms, i, at, length) for every four vectors. Element i of its terms is element `at` of the whole row.
template <typename Mix>
[[gnu::always_inline]] inline void mix_range(const Lookahead& given, int64_t begin, int64_t end, const Mix& mix) {
    constexpr int64_t FOUR = 4 * W;
    const Lookahead terms = given;  // No store can change a copy, so it stays in registers.
    float* const buffers[] = {terms.x, terms.shared, terms.pull, terms.trend, terms.residual};
    int64_t i = begin;
    for (; i + FOUR <= end; i += FOUR) {
        for (float* buffer : buffers)
            for (int64_t j = 0; j < FOUR; j += LINE) prefetch_for_signs<STORED>(buffer + i + j);
        mix(terms, i, i, FOUR);
    }
    if (i == end) return;
    float last[5][FOUR] = {};
    for (int k = 0; k < 5; ++k) __builtin_memcpy(last[k], buffers[k] + i, 4 * (end - i));
    Lookahead padded = terms;
    padded.x = last[0];
    padded.shared = last[1];
    padded.pull = last[2];
    padded.trend = last[3];
    padded.residual = last[4];
    mix(padded, 0, i, end - i);
    for (int k = 0; k < 5; ++k) __builtin_memcpy(buffers[k] + i, last[k], 4 * (end - i));
}

void mix_lookahead(const Lookahead& given, int64_t begin, int64_t end) {
    const auto mix = [](const Lookahead& terms, int64_t i, int64_t at, int64_t length) __attribute__((always_inline)) {
        mix_vectors(terms, i, at, (length + 7) / 8);
    };
    mix_range(given, begin, end, mix);
}

void mix_decoded(const Lookahead& given, const float* sent, const float* received, int64_t begin, int64_t end) {
    const float weight = given.weights[0];
    const auto mix = [=](const Lookahead& terms, int64_t i, int64_t at, int64_t) __attribute__((always_inline)) {
        for (int k = 0; k < 4; ++k) {
            const int64_t j = i + k * W;
            const int64_t from = at - begin + k * W;
            const F own_update = load(sent + from);
            const F neighbour_sum = load(received + from);
            store_mixed(terms, j, load(terms.shared + j) + own_update,
                        load(terms.pull + j) + (weight - 1) * own_update + neighbour_sum,
                        load(terms.trend + j) * 0.5f + weight * own_update + neighbour_sum,
                        load(terms.residual + j) - own_update);
        }
    };
    mix_range(given, begin, end, mix);
}

}  // namespace
