# The settings of the recipe chat.py, for hpc-fl's commands and for that script.
name: chat
rounds: 5
pythonpath: . # the folder of this file, which has chat.py and common.py

data:
  name: chat:make_data
  args:
    path: samples/chats # relative to the working directory
    dpo: false # With true, the rows are preferences for DPOTrainer.

model:
  name: chat:make_model
  args:
    pretrained: HuggingFaceTB/SmolLM2-135M-Instruct

training:
  local: chat:local
  batches: loader
  epochs: 1
  batch_size: 8
  optimizer: {name: AdamW, lr: 0.001}

evaluate:
  function: chat:evaluate

exchange: {codec: fourbit}
checkpoint: {every: 1}
