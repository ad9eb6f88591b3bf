// The nanobind runtime, compiled into the module. It uses type punning, so strict aliasing is disabled.
#pragma GCC optimize("no-strict-aliasing")
#include <nb_combined.cpp>
