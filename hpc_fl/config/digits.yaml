# The digits run: 10 parties with non-IID data train a small CNN on scikit-learn's 8x8 images.
# Needs no download. About 98% on the 360 held-out images after 30 rounds. This is also what `hpc-fl train`
# does without any configuration; keys that are not here keep the defaults that `hpc-fl config` prints.
name: digits
seed: 0 # determines the partition, the initial model and every batch
rounds: 30
parties: 10 # parties, not processes: they are divided among the ranks of -n

data: digits
partition:
  name: dirichlet
  alpha: 0.5 # label skew: 0.1 leaves a party few digits, 100 is nearly uniform; see it with `hpc-fl data`

model:
  name: cnn
  channels: [16, 32] # 8x8 images leave 2x2 after two 3x3 convolutions and the pooling
  dropout: 0.3 # 1,437 training images in 10 skewed parts are overfitted soon: worth a point of accuracy

training:
  epochs: 5
  batch_size: 16
  optimizer:
    name: SGD
    lr: 0.05
    momentum: 0.9

strategy: fedavg
