// Vector types of W lanes, where isa_*.cpp defines W. A cast between them reinterprets the bits.
namespace {

typedef float F __attribute__((vector_size(4 * W)));  // W floats
typedef float Unaligned __attribute__((vector_size(4 * W), aligned(4), may_alias));  // F at the address of any float
typedef double D __attribute__((vector_size(8 * W)));  // W doubles
typedef int32_t I __attribute__((vector_size(4 * W)));  // W integers, or masks: a comparison gives -1 or 0
typedef uint32_t U __attribute__((vector_size(4 * W)));  // W unsigned integers
typedef uint64_t Words __attribute__((vector_size(4 * W)));  // W / 2 words of 64 bits
typedef uint16_t Halves __attribute__((vector_size(4 * W)));  // 2 W values of 16 bits
typedef int16_t Heights __attribute__((vector_size(4 * W)));  // 2 W upper halves of floats
typedef uint16_t Shorts __attribute__((vector_size(2 * W)));  // W values of 16 bits
typedef uint8_t Codes __attribute__((vector_size(4 * W)));  // 4 W codes, one in each byte
typedef int8_t Signed __attribute__((vector_size(4 * W)));  // 4 W signed bytes
typedef uint8_t Packed __attribute__((vector_size(2 * W)));  // 4 W codes of 4 bits, two in each byte
typedef float ByteTable[256][8];  // a float for each bit of each byte

}  // namespace
