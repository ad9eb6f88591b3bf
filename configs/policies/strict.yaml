# A site's policy: hpc-fl site --policy policy.yaml. docs/privacy/policy.md explains every key.
require_secure_aggregation: true
require_full_cohort: true        # no sampled cohorts, deadlines or absent sites
min_sites: 3
min_people: 50
min_category_count: 10
files: ["/data/*.csv"]           # change this to the files that the study may read
functions: []                    # built-in models, losses and metrics only
forbid: [noise_without_guarantee, secure_aggregation_with_two_sites, undeclared_messages]
# subject: patient_id            # set this if a person can have several rows
# max_epsilon: 8                 # differential privacy, over all runs with this policy
