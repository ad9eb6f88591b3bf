// The part of blocks.inl with random rotations. hpc_fl/compression/backends/rotation.py has the formulas.
//
// Where the elements are dealt out to the blocks, W neighbouring blocks are transformed together, one in each lane.
// A tile of several such groups is copied to and from memory at once, because each of its 256 rows is on another page.
namespace {

void rotate_blocks(const float* x, const float* factors, bool inverse, float* out, int64_t n) {
    constexpr int count = ROTATED_BLOCK / W;
    for (int64_t i = 0; i < n; i += ROTATED_BLOCK) {
        F y[count];
        for (int k = 0; k < count; ++k)
            y[k] = inverse ? load(x + i + k * W) : load(x + i + k * W) * load(factors + k * W);
        for (int j = 0; j < ROTATED_BLOCK; j += LINE) prefetch(x + i + j);
        hadamard(y);
        for (int k = 0; k < count; ++k) store(out + i + k * W, inverse ? y[k] * load(factors + k * W) : y[k]);
    }
}

constexpr int TILE_BLOCKS = 64;
constexpr int GROUPS = TILE_BLOCKS / W;

// Element j of the tile's block g * W + lane is of[g][j][lane]. The padding keeps groups out of one cache set.
struct Tile {
    F of[GROUPS][ROTATED_BLOCK + 2];
};

// Runs the butterflies of `bits` consecutive distances from `distance` on, in registers.
template <int distance, int bits>
inline void butterflies(F* y) {
    constexpr int count = 1 << bits;
    for (int base = 0; base < ROTATED_BLOCK; base += distance * count)
        for (int first = base; first < base + distance; ++first) {
            F x[count];
            for (int k = 0; k < count; ++k) x[k] = y[first + k * distance];
#pragma GCC unroll 3
            for (int d = 1; d < count; d *= 2)
#pragma GCC unroll 8
                for (int k = 0; k < count; ++k)
                    if (!(k & d)) {
                        const F sum = x[k] + x[k | d];
                        x[k | d] = x[k] - x[k | d];
                        x[k] = sum;
                    }
            for (int k = 0; k < count; ++k) y[first + k * distance] = x[k];
        }
}

// Transforms W blocks at once. Lane i of y[j] is element j of block i.
inline void hadamard_in_lanes(F* y) {
    butterflies<1, 3>(y);
    butterflies<8, 3>(y);
    butterflies<64, 2>(y);
}

// Returns how many of the tile's `width` elements of the row that starts at i exist.
inline int64_t present(const Dealt& dealt, int64_t i, int64_t width) {
    return i >= dealt.n ? 0 : dealt.n - i < width ? dealt.n - i : width;
}

inline void prefetch_row(const float* row) {
    for (int j = 0; j <= TILE_BLOCKS; j += LINE) __builtin_prefetch(row + j, 0, 2);
}

// Adds a group's signed scales to y. Lanes from `lanes` on hold no block, and get zeros.
inline void add_group(F* y, const uint8_t* bits, const uint16_t* scales, int64_t lanes) {
    // Lane i of `scale` holds the scale of block i, and lane i of words[k] its sign bits from 32 k on.
    U scale{};
    U words[ROTATED_BLOCK / 32] = {};
    for (int lane = 0; lane < W && lane < lanes; ++lane) {
        scale[lane] = static_cast<uint32_t>(scales[lane]) << 16;
        uint32_t of_lane[ROTATED_BLOCK / 32];
        __builtin_memcpy(of_lane, bits + lane * (ROTATED_BLOCK / 8), sizeof of_lane);
        for (int k = 0; k < ROTATED_BLOCK / 32; ++k) words[k][lane] = of_lane[k];
    }
    for (int k = 0; k < ROTATED_BLOCK / 32; ++k)
#pragma GCC unroll 32
        for (int j = 0; j < 32; ++j) y[32 * k + j] += (F)(scale ^ (words[k] >> j << 31));
}

// Adds the tile, which has been transformed back, to the `width` blocks from `first` on.
inline void add_tile(const Dealt& dealt, const Tile& tile, int64_t first, int64_t width, float* out) {
    for (int j = 0; j < ROTATED_BLOCK; ++j) {
        const int64_t i = j * dealt.blocks + first;
        const int64_t length = present(dealt, i, width);
        if (length == TILE_BLOCKS) {
            prefetch_row(out + i + TILE_BLOCKS);
            for (int g = 0; g < GROUPS; ++g)
                store(out + i + g * W, load(out + i + g * W) + tile.of[g][j] * dealt.factors[j]);
        } else {
            for (int64_t b = 0; b < length; ++b) out[i + b] += tile.of[b / W][j][b % W] * dealt.factors[j];
        }
    }
}

// Writes the signs and scales of a group's first `lanes` blocks, and replaces y by what they decode to.
inline void encode_group(F* y, uint8_t* bits, uint16_t* scales, int64_t lanes) {
    // Each lane holds one block. It is summed in parts of 8 elements and then by halves, in the order of a GPU's warp.
    constexpr int PARTS = ROTATED_BLOCK / 8;
    F abs_sums[PARTS], squares[PARTS];
    U words[ROTATED_BLOCK / 32] = {};
    for (int part = 0; part < PARTS; ++part) {
        F abs_sum{}, square{};
        U byte{};
#pragma GCC unroll 8
        for (int q = 0; q < 8; ++q) {
            const F x = y[8 * part + q];
            abs_sum += float_of(magnitude(x));
            square += x * x;
            byte |= (U)x >> 31 << q;
        }
        abs_sums[part] = abs_sum;
        squares[part] = square;
        words[part / 4] |= byte << 8 * (part % 4);
    }
    for (int half = PARTS / 2; half; half /= 2)
        for (int i = 0; i < half; ++i) {
            abs_sums[i] += abs_sums[i + half];
            squares[i] += squares[i + half];
        }

    // Each lane's scale is sum(y^2) / sum(|y|) of its block, truncated to bf16.
    const F tiny = F{} + __FLT_MIN__;
    const U scale = (U)(squares[0] / (abs_sums[0] < tiny ? tiny : abs_sums[0])) >> 16;
    for (int lane = 0; lane < W && lane < lanes; ++lane) {
        scales[lane] = static_cast<uint16_t>(scale[lane]);
        for (int k = 0; k < ROTATED_BLOCK / 32; ++k) {
            const uint32_t word = words[k][lane];
            __builtin_memcpy(bits + lane * (ROTATED_BLOCK / 8) + 4 * k, &word, 4);
        }
    }
    for (int j = 0; j < ROTATED_BLOCK; ++j) y[j] = F{} + with_sign((F)(scale << 16), y[j]);
}

void encode_rotated(const Dealt& dealt, int64_t begin, int64_t end, const float* x, float* sent, uint8_t* bits,
                    uint16_t* scales) {
    Tile tile;
    for (int64_t first = begin; first < end; first += TILE_BLOCKS) {
        const int64_t width = end - first < TILE_BLOCKS ? end - first : TILE_BLOCKS;
        // 1. Load x - sent, times the rotation's factors. Element j of neighbouring blocks is consecutive in memory.
        for (int j = 0; j < ROTATED_BLOCK; ++j) {
            const int64_t i = j * dealt.blocks + first;
            const int64_t length = present(dealt, i, width);
            if (length == TILE_BLOCKS) {
                prefetch_row(x + i + TILE_BLOCKS);
                for (int g = 0; g < GROUPS; ++g)
                    tile.of[g][j] = (load(x + i + g * W) - load(sent + i + g * W)) * dealt.factors[j];
            } else {
                for (int b = 0; b < TILE_BLOCKS; ++b)
                    tile.of[b / W][j][b % W] = (b < length ? x[i + b] - sent[i + b] : 0.0f) * dealt.factors[j];
            }
        }
        // 2. Transform and encode each group of W blocks, and transform what it decodes to back.
        for (int64_t g = 0, block = first; g * W < width; ++g, block += W) {
            hadamard_in_lanes(tile.of[g]);
            encode_group(tile.of[g], bits + block * (ROTATED_BLOCK / 8), scales + block, width - g * W);
            hadamard_in_lanes(tile.of[g]);
        }
        // 3. Add that to `sent`.
        add_tile(dealt, tile, first, width, sent);
    }
}

void add_rotated(const Dealt& dealt, int64_t begin, int64_t end, const uint8_t* rows, const uint16_t* scales,
                 int64_t m, float* out) {
    Tile tile;
    for (int64_t first = begin; first < end; first += TILE_BLOCKS) {
        const int64_t width = end - first < TILE_BLOCKS ? end - first : TILE_BLOCKS;
        for (int64_t g = 0; g * W < width; ++g) {
            for (int j = 0; j < ROTATED_BLOCK; ++j) tile.of[g][j] = F{};
            // The same blocks of the next row are dealt.blocks further on.
            for (int64_t block = first + g * W; block < m * dealt.blocks; block += dealt.blocks)
                add_group(tile.of[g], rows + block * (ROTATED_BLOCK / 8), scales + block, width - g * W);
            hadamard_in_lanes(tile.of[g]);
        }
        add_tile(dealt, tile, first, width, out);
    }
}

}  // namespace
