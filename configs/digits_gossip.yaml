# The digits run without a global model: each party mixes its own model with those of its neighbours, and sends one
# bit for each parameter. Compare `model_accuracy`, of the parties' own models, with digits.yaml's `accuracy`.
# `python -m benchmarks gossip where=table` compares allreduce and gossip, with and without compression.
name: digits_gossip
rounds: 30
parties: 10

data: digits
partition: # the same as in digits.yaml, so that the two runs can be compared
  name: dirichlet
  alpha: 0.5

model:
  name: cnn
  channels: [16, 32]
  dropout: 0.3

training:
  epochs: 5
  batch_size: 16
  optimizer:
    name: SGD
    lr: 0.05
    momentum: 0.9

exchange:
  topology: exponential # four neighbours, at distances 1, 2, 4 and 8; a ring has two, and mixes more slowly
  codec: onebit

evaluate: # Between evaluations and checkpoints, a rank waits only for its neighbours.
  every: 5
  estimate: true # of the mean model, which would otherwise cost a dense allreduce each time
