# The digits run with 4 bits for each element of an update, which is the codec to start with. It sends 7.5 times
# fewer bytes than digits.yaml, and `hpc-fl compare` compares the two runs.
name: digits_fourbit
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
  codec: fourbit
  # For a large model with several local steps a round, this keeps the residuals out of the checkpoints:
  # error_feedback: false
