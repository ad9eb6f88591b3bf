# nanoGPT's recipe for a CPU: 2,000 steps of a character model. One party makes it ordinary training.
# Results: benchmarks/reports/papers.md
#
# The source is config/train_shakespeare_char.py, on tiny Shakespeare. This decoder has biases and a vocabulary of all
# bytes, where nanoGPT's has none and 65 characters. It is evaluated on the whole last tenth of the text instead of 20
# random batches. Within a round, windows are drawn without replacement.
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
