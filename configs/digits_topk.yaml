# The digits run with compressed updates: each party sends the 10% of its update that is largest, and keeps the
# rest for its next one (error feedback, which top-k has by default). `hpc-fl compare` compares it with digits.yaml,
# and `python -m benchmarks convergence` measures what compression costs in accuracy.
name: digits_topk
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

strategy: fedavg

exchange:
  codec:
    name: topk
    ratio: 0.1 # 0.01 saves ten times more, and learns more slowly at first
