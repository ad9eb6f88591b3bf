# The setting of the paper on FedAvg (McMahan et al. 2017): 100 parties with two digits each, 10 of them a
# round, 5 epochs of batches of 10. Its model is a little larger (5x5 convolutions, 512 hidden).
# Bring the data: the four files (*-ubyte, gzipped or not) of
# https://ossci-datasets.s3.amazonaws.com/mnist/, and say where: data.root=/path/to/folder
name: mnist
rounds: 200
parties: 100

data:
  name: mnist
  root: data # relative to the working directory; on a cluster a folder that every node sees
  # verify: false   # for other data in the same format, such as Fashion-MNIST: its MD5 sums differ

partition:
  name: shards
  labels_per_party: 2

model:
  name: cnn
  channels: [32, 64]

training:
  epochs: 5
  batch_size: 10
  optimizer:
    name: SGD
    lr: 0.05 # 300 steps a round on two labels drift far from the global model: hence less than in digits.yaml

cohort:
  name: uniform
  size: 10

evaluate:
  every: 5
  parties: false # would measure all 100 parties each time

checkpoint:
  every: 20
