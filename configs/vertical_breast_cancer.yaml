# Vertical federated learning on the same patients: each of three parties has 10 of the 30 measurements of every
# tumour, and trains the weights of these alone. Only scores are sent: 2 numbers per patient and step. It is a simulation: every
# rank reads the whole table.
# `hpc-fl train -n 3 configs/vertical_breast_cancer.yaml` gives the same weights as one hospital with all columns.
name: vertical_breast_cancer
rounds: 20
parties: 3

data: breast_cancer
partition: vertical # with `features` each party trains a whole model on its columns, and models are averaged

model: logistic # or towers, with layers at each party; training.loss: hinge makes it a support vector machine

training:
  epochs: 2
  batch_size: 32
  optimizer:
    name: SGD
    lr: 0.1

checkpoint:
  every: null # only at the end
