# Modes and options that no registry lists, as changes to BASE in matrix_cases.py.

mode-overlap: {exchange: {overlap: true, codec: onebit}}
mode-push-pull:
  strategy: {name: fedbuff, buffer: 2}
  pace: {name: asynchronous, pull: 2}
  simulate: {periods: [1, 9, 1, 9]}
mode-late-updates: {cohort: {name: all, first: 2, late: next}, simulate: {periods: [1, 2, 1, 3]}}
mode-streaming:
  strategy: {name: diloco, fragments: 2, delay: 1}
  training: {steps: 2, optimizer: {name: AdamW, lr: 0.01}}
  exchange: {codec: {name: topk, ratio: 0.1}}
mode-own-function:
  training: {local: 'support.local_functions:keeping', optimizer: {name: Adam, lr: 0.01}}
  exchange: {codec: {name: topk, ratio: 0.1}}
mode-servers: {ranks: 3, comm: {servers: 1}, exchange: {codec: onebit}}
mode-dp-sgd: {ranks: 1, training: {dp: {norm: 1, multiplier: 1}}, deterministic: false}
mode-secure-sparse:
  ranks: 3
  parties: 3
  exchange: {codec: {name: randomk, ratio: 0.1}, secure: {elements: norms}, transforms: [{name: clip, norm: 1}]}

vertical-logistic: {parties: 3, partition: vertical, model: logistic}
vertical-qsgd: {parties: 3, partition: vertical, model: towers, exchange: {codec: qsgd}}
vertical-bfloat16: {parties: 3, partition: vertical, model: towers, training: {dtype: bfloat16}, tolerance: 1.0e-2}
vertical-adam: {parties: 3, partition: vertical, model: towers, training: {optimizer: {name: Adam, lr: 0.01}}}

gossip-overlap: {strategy: {name: dpsgd, overlap: true}, exchange: {topology: ring}}
gossip-clipped: {exchange: {topology: ring, gossip: {radius: 0.03}}}
gossip-clipped-idle-rank: {ranks: 3, parties: 2, exchange: {topology: ring, gossip: {radius: 0.03}}}
gossip-hierarchical: {exchange: {topology: {name: hierarchical, group: rank}, codec: {name: topk, ratio: 0.1}}}
gossip-8-bits: {exchange: {topology: ring, codec: {name: qsgd, width: 8, rounding: nearest}}}
gossip-adam: {exchange: {topology: ring}, training: {keep_optimizer: true, optimizer: {name: Adam, lr: 0.01}}}

exchange-4-bits: {exchange: {codec: {name: qsgd, width: 4, rounding: nearest}}}
exchange-2-bits: {exchange: {codec: {name: qsgd, width: 2, rounding: nearest}}}
exchange-momentum: {exchange: {codec: {name: topk, ratio: 0.1}, error_feedback: {momentum: 0.9}}}
exchange-unsent: {exchange: {codec: {name: topk, ratio: 0.1}, error_feedback: {local: true}}}
exchange-personal: {exchange: {codec: {name: topk, ratio: 0.1, personal: true}}}
exchange-warmup: {exchange: {codec: onebit, warmup: 1}}
exchange-buckets: {parties: 6, exchange: {aggregator: {name: median, bucket: 2}}}
exchange-auto-codec: {exchange: {codec: auto}, deterministic: false}

training-adam: {training: {keep_optimizer: true, optimizer: {name: Adam, lr: 0.01}}}
training-adafactor: {training: {keep_optimizer: true, optimizer: {name: Adafactor, lr: 0.01}}}
training-asgd: {training: {keep_optimizer: true, optimizer: {name: ASGD, lr: 0.01}}}
training-autocast: {training: {autocast: bfloat16}, tolerance: 1.0e-2}
training-personal: {training: {personal: ['*bias']}, evaluate: {parties: true}}
training-balanced: {training: {balance_classes: true, clip_norm: 0.1, accumulate: 2}}
training-whole-gradient: {strategy: {name: scaffold, option: 1}}
training-student: {student: {model: logistic, steps: 2}}
training-best-and-trace: {checkpoint: {best: true, every: 1}, trace: true}
training-local-batchnorm:
  parties: 2
  data: {samples: 24, shape: [3, 16, 16], test_samples: 8}
  model: {name: resnet18, width: 2, norm: batch}
  training: {buffers: {'*': local}, optimizer: {lr: 0.001}}
training-auto-executor:
  ranks: 1
  data: {shape: [1, 8, 8]}
  model: {name: cnn, channels: [4, 4], dropout: 0.3}
  training: {executor: auto}
  deterministic: false
training-ensemble-of-tokens:  # Rank 1 hosts no member.
  parties: 1
  data: {task: tokens, samples: 12, shape: [4], classes: 8, test_samples: 6}
  model: {name: transformer, width: 4, depth: 1, heads: 1}
  strategy: ensemble

optimizer-groups:
  training:
    keep_optimizer: true
    optimizer: {name: AdamW, lr: 0.01}
    optimizer_groups: {'*bias': {lr: 0.03, weight_decay: 0}}
    schedule: {name: warmup_cosine, warmup: 1, total_steps: 9, floor: 0.2}
