# Reddi et al. 2021, Adaptive federated optimization: CIFAR-100 with FedAvg.
# Data and differences from the paper: docs/train/standard-jobs.md
#
#   hpc-fl train configs/papers/cifar100_reddi.yaml data.root=FOLDER
name: cifar100_reddi
rounds: 4000
cohort: {name: uniform, size: 10}
data: {name: cifar100, root: data}
parties: 500
partition: {name: dirichlet, alpha: 0.1, balanced: true}
model: {name: resnet18, norm: group}
training:
  epochs: 1
  batch_size: 20
  optimizer: {name: SGD, lr: 0.1}
evaluate: {every: 100, parties: false} # an evaluation takes as long as many rounds
checkpoint: {every: 100}
