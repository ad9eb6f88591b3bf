"""The ranks' agreement on the configuration and the folder of a run, before any data are opened."""
