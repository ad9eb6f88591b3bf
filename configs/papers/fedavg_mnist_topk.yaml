# McMahan et al. 2017, Table 1: MNIST 2NN, IID, with each update cut to its largest 7.5%, C = 0.1, E = 1, B = 10.
# Results: benchmarks/reports/papers.md
#
# This variant of fedavg_mnist.yaml is not in the paper. A party keeps what it has not sent until it is drawn again.
#
#   hpc-fl train configs/papers/fedavg_mnist_topk.yaml data.root=FOLDER
name: fedavg_mnist_topk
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
exchange:
  codec: {name: topk, ratio: 0.075}
  collective: allgather
