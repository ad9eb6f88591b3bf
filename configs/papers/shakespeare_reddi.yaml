# Reddi et al. 2021, Adaptive federated optimization: Shakespeare by role with FedAvg.
# Data and differences from the paper: docs/train/standard-jobs.md
#
#   hpc-fl train configs/papers/shakespeare_reddi.yaml data.root=FOLDER
name: shakespeare_reddi
rounds: 1200
cohort: {name: uniform, size: 10}
data: {name: leaf, root: data/shakespeare, sequences: true} # each role is a party
model: {name: lstm, embedding: 8, width: 256, depth: 2}
training:
  epochs: 1
  batch_size: 4
  optimizer: {name: SGD, lr: 1.0}
evaluate: {every: 100} # an evaluation takes as long as many rounds
checkpoint: {every: 100}
