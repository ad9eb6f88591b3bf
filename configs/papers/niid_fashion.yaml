# Li et al. 2022 (NIID-Bench), as rerun by Flower's baselines: Fashion-MNIST, Dirichlet 0.5.
# Results and differences: docs/federated/papers.md
#
#   hpc-fl train configs/papers/niid_fashion.yaml data.root=FOLDER [strategy=scaffold]
name: niid_fashion
rounds: 50
parties: 10
data: {name: fashion_mnist, root: data/fashion-mnist}
partition: {name: dirichlet, alpha: 0.5, min_samples: 10, balanced: true}
model: lenet
training:
  epochs: 10
  batch_size: 64
  optimizer: {name: SGD, lr: 0.01, momentum: 0.9, weight_decay: 0.00001}
evaluate: {parties: false}
