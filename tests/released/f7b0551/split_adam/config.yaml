format: 3
name: breast_cancer
seed: 0
rounds: 4
max_failed_rounds: 3
stop: null
parties: 2
data:
  name: breast_cancer
  local: false
  online: null
  augment: null
  holdout: 114
partition:
  name: dirichlet
  alpha: 0.5
  min_samples: 16
model:
  name: mlp
  hidden:
  - 4
  - 4
training:
  epochs: 2
  steps: 2
  steps_by: null
  speeds: null
  stragglers: 0.0
  batch_size: 32
  drop_last: false
  optimizer:
    name: Adam
    lr: 0.01
  optimizer_rest: null
  keep_optimizer: true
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
  dp: null
  balance_classes: false
parallel:
  stages: null
  party_ranks: 2
  devices: null
  shards: 1
  microbatches: 1
  schedule: 1f1b
  checkpointing: never
  balance: layers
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
    name: lowrank
    rank: 4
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
  overlap: false
  topology: null
  gossip:
    method: auto
    step: null
    weights: auto
    radius: null
  secure: null
privacy:
  epsilon: null
  delta: 1.0e-05
pace: null
simulate: null
student: null
evaluate:
  every: 1
  parties: true
checkpoint:
  every: 2
  keep: 1
  best: true
telemetry:
  progress: false
  tensorboard: false
  report: false
  mlflow: false
  wandb: false
  audit: null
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
