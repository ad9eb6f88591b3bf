"""A transport in which sites connect to one rank, the lead, over TLS, so that they need no open port."""
