"""The cases of hpc_fl.integrations. Every rank of a job runs each function `case_*` with an empty folder."""
