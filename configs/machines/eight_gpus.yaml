# A node of 8 H100 GPUs, as in the runs that benchmarks/reports/prediction.md compares with. All values are assumed, not measured.
# Kernels: 16 bytes an element at 8 x 3.35 TB/s (NVIDIA H100 data sheet) are 0.6 ps; 1 ps is counted.
# Links: 500 Mbit/s between nodes; use --gbit for others. 80 ms: half way round the world.
version: 1
places: 1  # one rank a node, which drives all of its GPUs
between:
  latency: {value: 0.08, low: 0.08, high: 0.08, source: assumed}
  bandwidth: {value: 62.5e+6, low: 62.5e+6, high: 62.5e+6, source: assumed}
within:
  latency: {value: 5.0e-6, low: 5.0e-6, high: 5.0e-6, source: assumed}
  bandwidth: {value: 450.0e+9, low: 450.0e+9, high: 450.0e+9, source: assumed}
kernels:
  identity:
    encode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
    decode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
  bf16:
    encode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
    decode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
  qsgd:
    encode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
    decode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
  onebit:
    encode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
    decode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
  topk:
    encode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
    decode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
  lowrank:
    encode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
    decode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
  chain:
    encode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
    decode: {value: 1.0e-12, low: 1.0e-12, high: 1.0e-12, source: assumed}
