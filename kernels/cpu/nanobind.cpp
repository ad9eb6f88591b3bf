// The runtime of nanobind, the library with which module.cpp binds the kernels. nb_combined.cpp includes all its
// sources, so it needs no build of its own. It uses type punning, so strict aliasing is disabled for this file.
#pragma GCC optimize("no-strict-aliasing")
#include <nb_combined.cpp>
