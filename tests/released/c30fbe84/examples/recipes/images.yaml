# The settings of the recipe images.py, for hpc-fl's commands and for that script.
name: images
rounds: 10
pythonpath: . # the folder of this file, which has images.py and common.py

data:
  name: images:make_data
  args:
    path: samples/images # relative to the working directory

model:
  name: images:make_model
  args:
    pretrained: resnet18.a1_in1k

training:
  epochs: 1
  batch_size: 8
  optimizer: {name: AdamW, lr: 0.001}

exchange: {codec: fourbit}
checkpoint: {every: 1}
