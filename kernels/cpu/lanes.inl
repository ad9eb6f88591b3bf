// Vector types of W lanes, where isa_*.cpp defines W. A cast between them reinterprets the bits.
namespace {

typedef float F __attribute__((vector_size(4 * W)));
typedef float Unaligned __attribute__((vector_size(4 * W), aligned(4), may_alias));
typedef double D __attribute__((vector_size(8 * W)));
typedef int32_t I __attribute__((vector_size(4 * W)));
typedef uint32_t U __attribute__((vector_size(4 * W)));
typedef uint64_t Words __attribute__((vector_size(4 * W)));
typedef uint16_t Halves __attribute__((vector_size(4 * W)));
typedef int16_t Heights __attribute__((vector_size(4 * W)));
typedef uint16_t Shorts __attribute__((vector_size(2 * W)));
typedef uint8_t Codes __attribute__((vector_size(4 * W)));
typedef int8_t Signed __attribute__((vector_size(4 * W)));
typedef uint8_t Packed __attribute__((vector_size(2 * W)));
typedef float ByteTable[256][8];  // a float for each bit of each byte

}  // namespace
