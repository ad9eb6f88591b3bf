format: 3
name: law
seed: 0
rounds: 2
max_failed_rounds: 3
stop: null
parties: 3
data:
  name: synthetic
  local: false
  online: null
  augment: null
  samples: 150
  shape:
  - 5
  classes: 3
  test_samples: 40
  task: classification
  noise: null
partition:
  name: shuffle
model:
  name: mlp
  hidden:
  - 7
training:
  epochs: 1
  steps: null
  steps_by: null
  speeds: null
  stragglers: 0.0
  batch_size: 32
  drop_last: false
  optimizer:
    name: SGD
    lr: 0.1
  optimizer_rest: null
  keep_optimizer: false
  schedule: null
  clip_norm: null
  loss: auto
  executor: loop
  dtype: null
  buffers: {}
  personal: []
  prune: null
  solver: null
  accumulate: 1
  autocast: null
  dp:
    norm: 1.0
    multiplier: 5.0
  balance_classes: false
parallel:
  stages: null
  party_ranks: 1
  devices: null
  shards: 1
  microbatches: 4
  schedule: 1f1b
  checkpointing: never
  balance: time
  cuts: []
  deferred_batchnorm: true
cohort:
  name: all
  first: null
  within: null
  late: drop
strategy:
  name: fedavg
  weighting: samples
  lr: 1.0
exchange:
  transforms: []
  aggregator:
    name: mean
  codec:
    name: identity
  error_feedback:
    enabled: null
    decay: 1.0
    momentum: 0.0
    masking: false
    local: false
  collective: auto
  dense:
    algorithm: auto
  sparse:
    scheme: auto
    global_k: false
    refresh: 32
  warmup: 0
  overlap: true
  topology: null
  gossip:
    method: auto
    step: null
    weights: auto
    radius: null
  secure: null
privacy:
  epsilon: 2.6
  delta: 1.0e-05
pace: null
simulate: null
student: null
evaluate:
  every: 1
  parties: true
checkpoint:
  every: 10
  keep: 3
  best: false
telemetry:
  progress: false
  tensorboard: false
  report: false
  mlflow: false
  wandb: false
  audit: true
comm:
  transport: mpi
  threads: null
  timeout: null
  servers: 0
  balance: false
  key: null
device: auto
trace: false
runs: runs
