# Six hospitals, one linear model: 455 tumours of 30 features (Wisconsin, in scikit-learn), 114 held out.
# 98% on those after 20 rounds; the whole run takes a second or two after start-up.
name: breast_cancer
rounds: 20
parties: 6

data: breast_cancer # features are standardised with the training part's mean and standard deviation
partition:
  name: dirichlet
  alpha: 0.5 # some parties see mostly benign tumours: the data are non-IID
  min_samples: 16 # no party gets less than half a batch

model: logistic

training:
  epochs: 2
  batch_size: 32
  optimizer:
    name: SGD
    lr: 0.1 # 1.0 reaches the same accuracy sooner, then overfits: the held-out loss rises

checkpoint:
  every: null # only at the end: the run is shorter than anything that could interrupt it
