# A small decoder learns the topics of Python's documentation, byte by byte: `hpc-fl train -n 4 configs/language.yaml`.
# Each of four parties has whole topics of its own; a round is 40 local steps (DiLoCo). Takes some minutes on 2 cores.
name: language
rounds: 40
parties: 4

data:
  name: text # data.train=corpus/*.txt takes your own files
  length: 128
partition: natural

model:
  name: transformer
  width: 96
  depth: 3
  heads: 4

training:
  steps: 40
  batch_size: 8
  optimizer: {name: AdamW, lr: 0.003, weight_decay: 0.1}
  schedule: {name: warmup_cosine, warmup: 100, per: step}
  clip_norm: 1.0
  executor: loop

# On a smaller decoder, lr: 1 and momentum: 0.8, with half the AdamW lr and betas: [0.5, 0.99], reached a lower loss
# than these defaults. See "Tuning" in docs/communicate/diloco.md.
strategy: {name: diloco, weighting: tokens}

evaluate: {every: 5, parties: false}
