"""The settings of a run, which are also the command-line options. No module here imports PyTorch."""
