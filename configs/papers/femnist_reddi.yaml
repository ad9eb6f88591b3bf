# Reddi et al. 2021, Adaptive federated optimization: EMNIST character recognition with FedAvg.
# Data and differences from the paper: docs/train/standard-jobs.md
#
#   hpc-fl train configs/papers/femnist_reddi.yaml data.root=FOLDER
name: femnist_reddi
rounds: 1500
cohort: {name: uniform, size: 10}
data: {name: leaf, root: data/femnist} # each writer is a party
model: {name: cnn, channels: [32, 64], hidden: 128, dropout: [0.25, 0.5]}
training:
  epochs: 1
  batch_size: 20
  optimizer: {name: SGD, lr: 0.1}
evaluate: {every: 100} # an evaluation takes as long as many rounds
checkpoint: {every: 100}
