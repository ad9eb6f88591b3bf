# A test of framework overhead: 1,000 parties of 60 samples, multinomial logistic regression with 784 features, 10
# parties a round. A training step is so small (10 x 784 times 784 x 10) that what the framework adds shows.
# The samples are generated on demand, without files. Accuracy is near 88%, as the classes overlap.
name: synthetic_lr
rounds: 100
parties: 1000

data:
  name: synthetic
  samples: 60000
  shape: [784]
  classes: 10
  test_samples: 2000

partition: shuffle # 60 samples each

model: logistic

training:
  epochs: 1
  batch_size: 10
  optimizer:
    name: SGD
    lr: 0.05
  executor: auto # measures loop and vmap where the run is long enough to gain; rounds=10000 to see it

cohort:
  name: uniform
  size: 10

evaluate:
  every: 10
  parties: false # would measure all 1,000 parties each time, which takes longer than a round

checkpoint:
  every: null # only at the end: writing would be most of a round
