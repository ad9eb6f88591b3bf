# Cases that matter only with two stages, as changes to BASE in matrix_cases.py. The model is
# split_components.hourglass, whose layers 0.* are on the first GPU and 1.* on the second.

own-strategy: {strategy: 'split_components:NormalisedMomentum'}
lbfgs: {training: {optimizer: {name: LBFGS, lr: 0.1, max_iter: 2}}}
muon: {training: {keep_optimizer: true, optimizer: {name: Muon, lr: 0.001}}, tolerance: 0.001}
bfloat16: {training: {dtype: bfloat16, clip_norm: 0.5}, tolerance: 0.01}
lasso: {strategy: {name: admm, l1: 0.001}}
delay-compensation: {strategy: {name: fedbuff, buffer: 2, compensate: 1}, simulate: {periods: [1, 2, 1, 3]}}
clip-per-tensor: {exchange: {transforms: [{name: clip, norm: 0.03, per_segment: true}]}}
batchnorm: {model: &norms {name: 'split_components:hourglass', args: {norms: [0, 1]}}, strategy: scaffold}
batchnorm-gossip: {model: *norms, exchange: {topology: ring}}

# Here a whole buffer is a plain tensor on the second GPU, while losses and weights are on the first.
uneven-statistics:
  model: {name: 'split_components:hourglass', args: {norms: [1]}}
  exchange: {aggregator: median}
uneven-personal: {training: {personal: ['0.*']}, cohort: {name: norm, size: 2}}
uneven-frozen:
  model: {name: 'split_components:hourglass', args: {frozen: true}}
  strategy: admm
