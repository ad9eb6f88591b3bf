# The settings of the recipe text_classes.py, for hpc-fl's commands and for that script.
name: text_classes
rounds: 5
pythonpath: . # the folder of this file, which has text_classes.py and common.py

# Each site is one party. With only one site, or with differential privacy, set partition=natural and parties.
data:
  name: text_classes:make_data
  args:
    path: samples/tickets.csv # relative to the working directory

model:
  name: text_classes:make_model
  args:
    pretrained: distilbert/distilbert-base-uncased
    lora_rank: 0 # Above 0, only LoRA adapters and the head are trained and sent. That needs peft.

training:
  epochs: 1
  batch_size: 8
  optimizer: {name: AdamW, lr: 0.0001}

evaluate:
  metrics: {f1: "text_classes:macro_f1"}
  monitor: f1
  mode: max

exchange: {codec: fourbit}
checkpoint: {every: 1}
