# Li et al. 2022 (NIID-Bench), as rerun by Flower's baselines: Fashion-MNIST, Dirichlet 0.5.
# Results: benchmarks/reports/papers.md
#
# The data are at https://github.com/zalandoresearch/fashion-mnist. The partition is another random draw, and a party
# below 10 samples is topped up, where the source draws again. SCAFFOLD is hpc_fl's implementation, with the same
# local momentum as FedAvg. A round takes about a minute on one core.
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
