# Your own functions, named as package.module:function and called with args. Modules are looked up in the
# working directory first, then where Python looks. Start it here:
#     cd docs/examples
#     hpc-fl train own_code.yaml -n 4
name: own_code
rounds: 20
parties: 8

data:
  name: own_code:waves # returns (x, y, x_test, y_test), or an hpc_fl.Dataset
  args: {samples: 1200, length: 32}

partition: shuffle # waves has no labels (it is a regression), which dirichlet and shards go by

model:
  name: own_code:network # returns a torch.nn.Module
  args: {length: 32, width: 16}

training:
  loss: own_code:huber # one value a sample; without it mean squared error, as y is floating
  epochs: 2
  optimizer:
    name: AdamW # any class of torch.optim, with its own arguments
    lr: 0.01
    weight_decay: 0.001
