# McMahan et al. 2017, Table 1: MNIST 2NN, IID, C = 0.1, E = 1, B = 10.
# Results: benchmarks/reports/papers.md
#
# The paper tunes the learning rate for each cell. This recipe uses 0.1, torch's default initialisation and pixels in
# [0, 1], and counts to the first round at 97% without interpolation.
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
