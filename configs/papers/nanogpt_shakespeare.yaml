# nanoGPT's recipe for a CPU: 2,000 steps of a character model. One party makes it ordinary training.
# Results and differences: docs/federated/papers.md
#
#   hpc-fl train configs/papers/nanogpt_shakespeare.yaml data.train=input.txt
name: nanogpt_shakespeare
rounds: 8
parties: 1
data: {name: text, train: data/shakespeare.txt, holdout: 0.1, length: 64, stride: 1}
partition: shuffle
model: {name: transformer, width: 128, depth: 4, heads: 4}
training:
  steps: 250
  batch_size: 12
  clip_norm: 1
  keep_optimizer: true
  optimizer: {name: AdamW, lr: 0.001, betas: [0.9, 0.99], weight_decay: 0.1}
  optimizer_groups:
    "*bias": {weight_decay: 0}
    "*norm*": {weight_decay: 0}
  schedule: {name: warmup_cosine, per: step, warmup: 100, floor: 0.1}
evaluate: {parties: false}
