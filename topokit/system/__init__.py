"""The process and its limits: cores, memory, pipes, sizes of requests, time limits of searches, and users' code."""
