# McMahan et al. 2017, Table 1: MNIST 2NN, IID, C = 0.1, E = 1, B = 10.
# Results and differences: docs/federated/papers.md
#
#   hpc-fl train configs/papers/fedavg_mnist.yaml data.root=FOLDER
name: fedavg_mnist
rounds: 200
stop: {accuracy: 0.97}
parties: 100
cohort: {name: uniform, size: 10}
data: {name: mnist, root: data/mnist}
partition: shuffle
model: {name: mlp, hidden: [200, 200]}
training:
  epochs: 1
  batch_size: 10
  optimizer: {name: SGD, lr: 0.1}
evaluate: {parties: false}
