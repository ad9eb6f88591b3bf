# Personalised top-k, after Zheng et al. 2023 (FedPSE), on Fashion-MNIST with Dirichlet 0.1. Each party is scored
# on its own held-out samples. Results: benchmarks/reports/papers.md
#
# The model, the partition and the training are not from the paper, so no published figure applies. A party takes back
# exactly the elements that it sent, which the paper may choose differently.
#
#   hpc-fl train configs/papers/fedpse_fashion.yaml data.root=FOLDER [exchange.codec=identity] [partition=shuffle]
name: fedpse_fashion
rounds: 30
parties: 10
data: {name: fashion_mnist, root: data/fashion-mnist}
partition: {name: dirichlet, alpha: 0.1, min_samples: 10}
model: mlp
training:
  steps: 50
  batch_size: 32
  optimizer: {name: SGD, lr: 0.1}
evaluate: {holdout: 0.2, every: 10}
exchange:
  codec: {name: topk, ratio: 0.075, personal: true} # with its indices, under a tenth of the dense bytes
