# Ogier du Terrail et al. 2022 (FLamby): heart disease in four hospitals. Run it from the checkout.
# Results: benchmarks/reports/papers.md
#
# The data are the four processed.*.data files of https://archive.ics.uci.edu/dataset/45, and the measure is the mean
# of party_accuracy. The split and the initial weights are FLamby's, but the order of the batches is not. The
# published results are in flamby/results/results_benchmark_fed_heart_disease. Seeds 45 and 46 are unverified:
# FLamby's revision 4f6e940, which is not the compared one, reports 0.79 for both.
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
