// The instruction-set-specific operations. Each processes one block of consecutive elements on one thread.
//
// blocks.inl is compiled once per instruction set and exported as a table of functions. A block has at most BLOCK
// elements: enough to hide the cost of the indirect call, and few enough to stay in the L1 cache.
#pragma once
#include <stdint.h>

constexpr int64_t BLOCK = 4096;
constexpr uint32_t MAGNITUDE = 0x7fffffff;  // a float's bits below the sign sort like its magnitude
constexpr uint32_t INFINITE = 0x7f800000;   // magnitudes from here on are infinite or NaN

// The selected elements so far, ascending by index. `room` is the capacity.
struct Found {
    int32_t* indices;
    float* values;
    int64_t count;
    int64_t room;
};

// Sign payloads that are added to weight * g. Row j has the bits at bits + j * bits_stride, from bit `skip` of that
// byte on, and the magnitude steps[j * steps_stride]. Only a run that ends within that byte may have a `skip`.
struct SignTerms {
    float weight;
    int64_t count;
    const uint8_t* bits;
    int64_t bits_stride, skip;
    const float* steps;
    int64_t steps_stride;
};

// Returns element i of the sum. It is static, so that each instruction set has its own copy.
static inline float sum_at(const float* g, const SignTerms& terms, int64_t i) {
    float sum = g[i] * terms.weight;
    for (int64_t row = 0, bit = terms.skip + i; row < terms.count; ++row) {
        const float step = terms.steps[row * terms.steps_stride];
        // A set bit means negative.
        sum += terms.bits[row * terms.bits_stride + bit / 8] >> bit % 8 & 1 ? -step : step;
    }
    return sum;
}

// The elements that share a scale in nearest rounding, and the magnitude (2^116) from which it rejects a block.
constexpr int NEAREST_BLOCK = 64;
constexpr int ROTATED_BLOCK = 256;
constexpr uint32_t ROUNDING_LIMIT = (127u + 116) << 23;
static inline int64_t rounding_block(int64_t width) { return width <= 2 ? ROTATED_BLOCK : NEAREST_BLOCK; }

// The arguments of the kernel sum_rounded: `count` rows of `blocks` blocks each. Null `shares` mean ones.
struct RoundedTerms {
    const uint8_t* codes;
    const uint16_t* scales;
    const float* shares;
    int64_t count, blocks;
    int width;
    uint32_t key;
    float factor, weight;
};

// The elements that share a scale in lookahead gossip.
constexpr int SIGN_BLOCK = 64;

// The arguments of the kernel mix_lookahead. Each of the payloads has `nbytes` of bits and `blocks` scales.
// mix_decoded has no payloads, and one weight. `shared` is named `public` in Python.
struct Lookahead {
    const uint8_t* rows;
    const float* scales;
    int64_t nbytes, blocks;
    const int32_t* sources;
    const float* weights;
    int64_t count;
    float step, gain, in_model, kept;
    float *x, *shared, *pull, *trend, *residual;
};

// A buffer of n elements that are dealt out to `blocks` rotated blocks, and the 256 factors of the rotation.
// Element i belongs to block i % blocks.
struct Dealt {
    int64_t n, blocks;
    const float* factors;
};

// With `streams`, a function writes its floats with streaming stores, which do not read each cache line first.
struct Blocks {
    const char* name;
    bool (*supported)();

    // Computes c = g + e. A null e means zeros; c may be null (nothing is written) or g. Appends the elements with
    // a magnitude of at least `lower` to `found` until it is full, and zeroes in c those of them that reach
    // `upper`, appended or not. Returns the largest magnitude.
    uint32_t (*select)(const float* g, const float* e, float* c, int64_t n, int64_t first, uint32_t lower,
                       uint32_t upper, Found* found, bool streams);

    // Adds the number of magnitudes of g + e above `bar` to *above, and the number equal to it to *equal.
    void (*count)(const float* g, const float* e, int64_t n, uint32_t bar, int64_t* above, int64_t* equal);

    // Computes c = g + (e - copysign(scale, e)), writes its sign bits as whole bytes, and adds its magnitudes to
    // *sum. The sum is non-finite if an element is, or if a partial sum of 16 overflows float32. A null e means a
    // zero residual; c may be null or g. With `terms`, their sum takes the place of g.
    void (*sign)(const float* g, const SignTerms* terms, const float* e, float scale, float* c, int64_t n,
                 uint8_t* bits, double* sum, bool streams);

    // out = c - copysign(scale, c); out may be c.
    void (*unsign)(const float* c, float scale, float* out, int64_t n);

    // out += step where the bit is clear, -step where it is set.
    void (*add_signs)(const uint8_t* bits, float step, float* out, int64_t n);

    // The same for an `out` of zeros, which is not read.
    void (*write_signs)(const uint8_t* bits, float step, float* out, int64_t n, bool streams);

    // total = g + e; returns the largest magnitude. e may be null, total may be g.
    uint32_t (*add)(const float* g, const float* e, float* total, int64_t n);

    // Stochastically rounds one block with a common scale to codes of `width` bits, and overwrites x with the
    // residual. `first` is the block's position in the buffer. Prefetches next_g and next_e, because this step is
    // compute-bound and the preceding addition is memory-bound.
    void (*quantize)(float* x, int64_t n, int64_t first, int width, float scale, uint64_t key, uint8_t* codes,
                     const float* next_g, const float* next_e);

    // out += weight * the decoded values. May read any byte from `codes` up to `end`.
    void (*dequantize)(const uint8_t* codes, const uint8_t* end, int width, float scale, float weight, float* out,
                       int64_t n);

    // The kernel add_rounded for any n. Returns the largest magnitude, and stops once that reaches ROUNDING_LIMIT.
    uint32_t (*round_nearest)(const float* g, const float* e, float* residual, int64_t n, int width, bool adaptive,
                              uint32_t key, uint8_t* codes, uint16_t* scales);

    // The kernel sum_rounded for any n elements from `first`, the start of a block, to which base and out point.
    void (*sum_rounded)(const RoundedTerms& terms, int64_t first, int64_t n, const float* base, float* out,
                        bool streams);

    // The next three accept any n. hpc_fl/compression/backends/dense.py defines them, but this scale_add
    // returns the largest magnitude of x.
    uint32_t (*scale_add)(const float* x, float weight, const float* y, float* out, int64_t n, bool streams);
    void (*to_halves)(const float* x, float weight, const uint16_t* y, bool bf16, uint16_t* out, float* rounded,
                      int64_t n);
    void (*from_halves)(const uint16_t* x, bool bf16, float* out, int64_t n, bool streams);

    // The kernels of lookahead gossip for the elements from `begin`, the start of a block, up to `end`.
    void (*encode_difference)(const float* x, const float* shared, const float* residual, int64_t begin, int64_t end,
                              uint8_t* bits, float* scales, float* squares);
    void (*mix_lookahead)(const Lookahead& terms, int64_t begin, int64_t end);
    void (*store_difference)(const float* x, const float* shared, float* residual, int64_t begin, int64_t end,
                             float* squares);

    // The kernel mix_sparse after its decoding. `sent` and `received` start at `begin`, and are padded to 64 elements.
    void (*mix_decoded)(const Lookahead& terms, const float* sent, const float* received, int64_t begin, int64_t end);

    // The kernel rotate_blocks for n elements in whole blocks.
    void (*rotate_blocks)(const float* x, const float* factors, bool inverse, float* out, int64_t n);

    // The kernels of the same names for the blocks from `begin` up to `end`.
    void (*encode_rotated)(const Dealt& dealt, int64_t begin, int64_t end, const float* x, float* sent, uint8_t* bits,
                           uint16_t* scales);
    void (*add_rotated)(const Dealt& dealt, int64_t begin, int64_t end, const uint8_t* rows, const uint16_t* scales,
                        int64_t m, float* out);
};

extern const Blocks blocks_portable, blocks_avx2, blocks_avx512, blocks_neon;

// Returns the table of an instruction set that this architecture lacks.
static constexpr Blocks unavailable(const char* name) {
    Blocks blocks{};
    blocks.name = name;
    blocks.supported = [] { return false; };
    return blocks;
}

// Returns the function table of an instruction set below isa_count(): 0 portable, 1 AVX2, 2 AVX-512, 3 NEON.
const Blocks& blocks_of(int32_t isa);
int32_t isa_count();
