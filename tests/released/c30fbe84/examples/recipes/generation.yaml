# The settings of the recipe generation.py, for hpc-fl's commands and for that script.
name: generation
rounds: 5
pythonpath: . # the folder of this file, which has generation.py and common.py

data:
  name: generation:make_data
  args:
    path: samples/records # relative to the working directory

model:
  name: generation:make_model
  args:
    pretrained: google/flan-t5-small

training:
  batches: loader
  epochs: 1
  batch_size: 8
  optimizer: {name: AdamW, lr: 0.001}

evaluate:
  function: generation:evaluate
  monitor: exact_match
  mode: max

exchange: {codec: fourbit}
checkpoint: {every: 1}
