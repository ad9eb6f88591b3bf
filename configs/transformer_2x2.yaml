# Two parties of two ranks each: `hpc-fl train -n 4 configs/transformer_2x2.yaml`. With pipeline parallelism, each rank
# holds half the layers of a small language model, and averages them, compressed, with its peer in the other party.
# `hpc-fl plan configs/transformer_2x2.yaml` shows where the model is cut, and whether that pays on your machine.
name: transformer_2x2
rounds: 20
parties: 2

data:
  name: synthetic # a generated language: each token depends on the one before it
  task: tokens
  samples: 1024
  shape: [32]
  classes: 32
  test_samples: 256
partition: shuffle

model:
  name: transformer
  width: 64
  depth: 4

parallel:
  party_ranks: 2 # with party_ranks: 1 and stages: 2, both halves run on one rank's devices
  microbatches: 4 # per batch; more of them shrink the pipeline bubble

training:
  epochs: 1
  batch_size: 32
  optimizer:
    name: Adam
    lr: 0.001

exchange:
  codec:
    name: topk
    ratio: 0.05 # each stage keeps an error-feedback residual for its own layers

evaluate:
  parties: false # evaluating on each party's own samples too would take as long as training
