# The settings of the recipe token_classes.py, for hpc-fl's commands and for that script.
name: token_classes
rounds: 5
pythonpath: . # the folder of this file, which has token_classes.py and common.py

data:
  name: token_classes:make_data
  args:
    path: samples/entities # relative to the working directory

model:
  name: token_classes:make_model
  args:
    pretrained: distilbert/distilbert-base-uncased

training:
  epochs: 1
  batch_size: 8
  optimizer: {name: AdamW, lr: 0.0001}

evaluate:
  metrics: {f1: "token_classes:macro_f1"}
  monitor: f1
  mode: max

exchange: {codec: fourbit}
checkpoint: {every: 1}
