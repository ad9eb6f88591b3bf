// The quantisation part of blocks.inl. TURN elements are encoded together, so that their one-byte codes fill a
// vector. Each isa_*.cpp must define:
//   U first_halves(U x, U y), second_halves(U x, U y)
//       interleave the 16-bit halves of x (low) and y (high), from the first or second half of each 128 bits
//   Codes narrow(const I* x)       convert four vectors to bytes, in an order specific to the set.
//       Unless the set has its own sign_bytes, this must saturate.
//   Codes in_order(Codes x)        permute the result of narrow() into lane order
//   Packed pack_fours(Codes x)     like in_order(), but pack two 4-bit codes per byte
//   I unpack(const uint8_t* x, Codes bytes, U bits)     extract codes as Places describes; reads 16 bytes
namespace {

constexpr int64_t TURN = 4 * W;

// Lane i holds the random bits of pair ORDER(i), so that first_halves and second_halves yield consecutive elements.
constexpr uint32_t ORDER(int i) { return i / 2 % 2 * (W / 2) + i / 4 * 2 + i % 2; }

// Returns the random bits of the element pairs j. `uniform` in hpc_fl/compression/backends/bits.py has the formula.
inline U drawn(U j, uint32_t k0, uint32_t k1) {
    U x = j + k0;
    x ^= x >> 16;
    x *= 0x7feb352du;
    x ^= x >> 15;
    x += k1;
    x *= 0x846ca68bu;
    return x ^ x >> 16;
}

// Returns a byte for each of TURN elements in the order of narrow(), whose highest bit is the element's sign.
template <typename = Replaceable>
inline Signed sign_bytes(const F* x) {
    const I bits[4] = {bits_of(x[0]), bits_of(x[1]), bits_of(x[2]), bits_of(x[3])};
    return (Signed)narrow(bits);
}

// Returns the one-byte codes of TURN narrowed levels, with the sign bits of x in bit width - 1.
inline Codes signed_codes(Codes levels, const F* x, int width) {
    const Codes negative = (Codes)(sign_bytes(x) < 0);
    const uint8_t sign = static_cast<uint8_t>(1 << (width - 1));
    return levels | (negative & sign);
}

// The constants of one block, in every lane: `levels` is the highest level L, `inverse` is L / scale, and `unit` is
// scale / L. k0 and k1 are the halves of the random key.
struct Quantizer {
    F inverse, levels, unit;
    int width;
    uint32_t k0, k1;

    // Returns the codes of TURN elements in the order of narrow(), and overwrites the elements with their
    // residuals. `pairs` holds their pair indices, in ORDER.
    Codes turn(float* x, U pairs) const {
        const U random[2] = {drawn(pairs, k0, k1), drawn(pairs + W, k0, k1)};
        // With 0x4300 as the upper half, 16 random bits form the float 128 + bits / 2^16.
        const U exponent = U{} + 0x43004300u;
        F values[4], size[4];
        I q[4];
        // Each step runs on all four vectors, so that consecutive instructions are independent.
        for (int i = 0; i < 4; ++i) values[i] = load(x + i * W);
        // size starts as a uniform number u in (0, 1), becomes min(|x| * inverse + u, L), and finally the decoded size.
        for (int i = 0; i < 4; i += 2) {
            size[i] = (F)first_halves(random[i / 2], exponent) - (128 - 0x1p-17f);
            size[i + 1] = (F)second_halves(random[i / 2], exponent) - (128 - 0x1p-17f);
        }
        for (int i = 0; i < 4; ++i) size[i] = float_of(magnitude(values[i])) * inverse + size[i];
        for (int i = 0; i < 4; ++i) size[i] = size[i] < levels ? size[i] : levels;
        for (int i = 0; i < 4; ++i) q[i] = __builtin_convertvector(size[i], I);  // truncation is floor here
        for (int i = 0; i < 4; ++i) size[i] = __builtin_convertvector(q[i], F) * unit;
        for (int i = 0; i < 4; ++i) store(x + i * W, values[i] - with_sign(size[i], values[i]));
        return signed_codes(narrow(q), values, width);
    }
};

// Returns a mask in which the lowest `ones` bits of every `period` bits are set.
inline uint64_t pattern(int ones, int period) {
    return ((uint64_t{1} << ones) - 1) * (period < 64 ? ~uint64_t{0} / ((uint64_t{1} << period) - 1) : 1);
}

// Packs the eight one-byte codes of each lane into its lowest bits, by merging neighbours three times.
inline Words squeeze(Words x, int width) {
    for (int size = 8, used = width; size < 64; size *= 2, used *= 2) {
        const uint64_t first = pattern(used, 2 * size);
        x = (x & first) | (x >> (size - used) & first << used);
    }
    return x;
}

// Writes the codes of a TURN with `width` bits each, up to `end`. Returns the next write position.
inline uint8_t* pack(Codes bytes, int width, uint8_t* codes, const uint8_t* end) {
    const Words words = squeeze((Words)in_order(bytes), width);
    for (int i = 0; i < W / 2 && codes < end; ++i, codes += width) {
        const uint64_t word = words[i];
        // Store a whole word if the surplus bytes belong to this call and will be overwritten.
        if (end - codes >= 8) __builtin_memcpy(codes, &word, 8);
        else __builtin_memcpy(codes, &word, width);
    }
    return codes;
}

// Quantises n elements, whose first pair has the number `pair` in the buffer. `fours` selects the packing of 4 bits.
template <bool fours>
void quantize_in(Quantizer quantizer, float* x, int64_t n, uint64_t pair, uint8_t* codes, const float* next_g,
                 const float* next_e) {
    const uint8_t* const end = codes + (n + 7) / 8 * quantizer.width;
    U pairs;
    for (int i = 0; i < W; ++i) pairs[i] = static_cast<uint32_t>(pair) + ORDER(i);
    int64_t i = 0;
    for (; i + TURN <= n; i += TURN) {
        for (int64_t j = 0; j < TURN; j += LINE) {
            __builtin_prefetch(next_g + i + j);
            __builtin_prefetch(next_e + i + j);
        }
        const Codes bytes = quantizer.turn(x + i, pairs);
        pairs += static_cast<uint32_t>(TURN / 2);
        if (fours) {
            const Packed packed = pack_fours(bytes);
            __builtin_memcpy(codes, &packed, sizeof packed);
            codes += sizeof packed;
        } else
            codes = pack(bytes, quantizer.width, codes, end);
    }
    if (i < n) {  // The last elements are padded with zeros to a whole TURN.
        float rest[TURN] = {};
        __builtin_memcpy(rest, x + i, (n - i) * 4);
        pack(quantizer.turn(rest, pairs), quantizer.width, codes, end);
        __builtin_memcpy(x + i, rest, (n - i) * 4);
    }
}

void quantize(float* x, int64_t n, int64_t first, int width, float scale, uint64_t key, uint8_t* codes,
              const float* next_g, const float* next_e) {
    const float levels = static_cast<float>((1 << (width - 1)) - 1);
    const float inverse = levels / scale;  // infinite if the scale is 0 or tiny
    const uint64_t pair = static_cast<uint64_t>(first) / 2;
    const Quantizer quantizer{F{} + (inverse < __FLT_MAX__ ? inverse : __FLT_MAX__), F{} + levels,
                              F{} + scale / levels, width,
                              static_cast<uint32_t>(key) + static_cast<uint32_t>(pair >> 32) * 0x9e3779b9u,
                              static_cast<uint32_t>(key >> 32)};
    (width == 4 ? quantize_in<true> : quantize_in<false>)(quantizer, x, n, pair, codes, next_g, next_e);
}

// The number of elements decoded together. It makes up whole vectors and whole bytes of codes.
constexpr int64_t GROUP = W < 8 ? 8 : W;

// The positions of W codes of `width` bits, from element `first` on. For each lane, `bytes` shuffles in the two
// bytes that hold the code (0x80 zeroes the others), and `bits` is the code's offset in them.
struct Places {
    Codes bytes;
    U bits;

    Places(int first, int width) {
        for (int i = 0; i < W; ++i) {
            const int at = (first + i) * width;
            bytes[4 * i] = static_cast<uint8_t>(at / 8);
            bytes[4 * i + 1] = static_cast<uint8_t>(at / 8 + 1);
            bytes[4 * i + 2] = bytes[4 * i + 3] = 0x80;
            bits[i] = static_cast<uint32_t>(at % 8);
        }
    }
};

void dequantize(const uint8_t* codes, const uint8_t* end, int width, float scale, float weight, float* out,
                int64_t n) {
    const int32_t levels = (1 << (width - 1)) - 1;
    const F unit = F{} + scale / static_cast<float>(levels);
    const Places first(0, width), second(GROUP - W, width);
    const auto add = [=](const uint8_t* from, const Places& places, float* to) {
        const I code = unpack(from, places.bytes, places.bits);  // the upper bits belong to other codes
        const F size = __builtin_convertvector(code & levels, F) * unit;
        // The shift moves the code's sign to bit 31.
        store(to, load(to) + float_of(bits_of(size) | (code << (32 - width) & INT32_MIN)) * weight);
    };
    const auto add_group = [=](const uint8_t* from, float* to) {
        add(from, first, to);
        if (GROUP > W) add(from, second, to + W);
    };
    constexpr int64_t READ = 16;  // bytes per load
    int64_t i = 0;
    for (; i + GROUP <= n && end - codes >= READ; i += GROUP, codes += GROUP / 8 * width) {
        prefetch(out + i);
        add_group(codes, out + i);
    }
    // Near the end, a load would read past the codes or the output, so both are copied to padded arrays.
    for (; i < n; i += GROUP, codes += GROUP / 8 * width) {
        const int64_t length = n - i < GROUP ? n - i : GROUP;
        float rest[GROUP] = {};
        uint8_t last[READ] = {};
        __builtin_memcpy(rest, out + i, length * 4);
        __builtin_memcpy(last, codes, (length + 7) / 8 * width);
        add_group(last, rest);
        __builtin_memcpy(out + i, rest, length * 4);
    }
}

}  // namespace
