// The lookup of instruction sets by number.
#include "blocks.h"

namespace {
const Blocks* const SETS[] = {&blocks_portable, &blocks_avx2, &blocks_avx512, &blocks_neon};
}

const Blocks& blocks_of(int32_t isa) { return *SETS[isa]; }

int32_t isa_count() { return sizeof SETS / sizeof *SETS; }
