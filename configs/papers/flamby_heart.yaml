# Ogier du Terrail et al. 2022 (FLamby): heart disease in four hospitals. Run it from the checkout.
# Results and differences: docs/federated/papers.md
#
#   hpc-fl train configs/papers/flamby_heart.yaml data.args.root=FOLDER
name: flamby_heart
rounds: 15
parties: 4
data: {name: "configs.papers.flamby:hospitals", args: {root: data/heart}}
partition: natural
model: {name: "configs.papers.flamby:model", args: {seed: 42}}
training:
  steps: 100
  batch_size: 4
  optimizer: {name: SGD, lr: 0.001}
